"""The fault injector, which disturbs the network and the machines, and tracks the connectivity between nodes."""

from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from kvbus.core.faults.partition_spec import LinkDirection, parse_directions, parse_partition
from kvbus.errors import ConfigError, CorruptionError
from kvbus.sim.network import BadLine
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.torture.plan import Fault

_STOPPING_SECONDS = 0.05
_STEADY_SECONDS = 2.5
"""The time after a fault during which links may still time out or reconnect."""


class FaultInjector:
    """Applies faults to a simulated cluster. An inapplicable fault, such as starting a running node, has no effect.

    ``recovery_failures`` lists the nodes that failed to recover from their disks, with the reasons.
    """

    def __init__(self, world: World, names: Sequence[str] | None = None) -> None:
        """Create the injector. ``names`` lists all nodes that faults may affect, including those that join later."""
        self._world = world
        self._names = names or world.names
        # The nodes whose tables a fault has corrupted.
        self.corrupted: dict[str, None] = {}
        self._blocked: dict[LinkDirection, None] = {}
        self._node_changed_at: dict[str, float] = {}
        self._direction_changed_at: dict[LinkDirection, float] = {}
        self._link_faults_changed_at = 0.0
        self._has_link_faults = False
        self.recovery_failures: list[str] = []

    def apply(self, fault: Fault) -> None:
        """Apply one fault immediately.

        Raises:
            ConfigError: The fault refers to a node or a side that does not exist.
        """
        now, params = self._world.timeline.now, fault.params
        if fault.kind == "partition":
            self._partition(str(params["sides"]))
        elif "directions" in params:
            self._has_link_faults, self._link_faults_changed_at = True, now
            self._apply_to_links(fault)
        elif fault.kind == "heal":
            self._heal()
        else:
            if fault.kind not in ("set_clock_rate", "jump_clock"):
                self._node_changed_at[str(params["node"])] = now
            self._apply_to_node(fault.kind, str(params["node"]), fault)

    def changed_at(self, nodes: Sequence[str]) -> float:
        """Return the time of the latest fault or topology change that affects ``nodes`` or the links between them."""
        return max(
            self._link_faults_changed_at,
            self._world.topology_changed_at,
            *(max(self._node_changed_at.get(name, 0.0), self._world.processes[name].ended_at) for name in nodes),
            *(self._direction_changed_at.get((a, b), 0.0) for a in nodes for b in nodes if a != b),
        )

    def repair_machine(self, name: str) -> None:
        """Restore a node's clock rate and disk, and resume the node if it is paused."""
        process = self._world.processes[name]
        process.run_clock_at(1.0)
        process.cancel_crash()
        process.set_sync_seconds(process.usual_sync_seconds)
        self._world.resume(name)
        _repair_disk(process)

    def is_undisturbed(self, name: str) -> bool:
        """Return whether a node is ready, has a healthy disk and is affected by no network fault."""
        if self._has_link_faults or self._blocked or name not in self._world.processes:
            return False
        return self._is_serving(name) and self._has_good_disk(name) and self._world.processes[name].node.is_ready()

    def _between_known_nodes(self, directions: list[LinkDirection]) -> list[LinkDirection]:
        index = self._world.topology.index
        return [direction for direction in directions if direction[0] in index and direction[1] in index]

    def reachable_owner_count(self, name: str, owners: list[str]) -> int:
        """Return how many of ``owners`` the node ``name`` can certainly reach, including itself.

        Return 0 after a recent fault. Also return 0 if any reachable owner has a faulty disk, because a request could
        be sent to that owner and fail.
        """
        if not self.is_steady(name, owners):
            return 0
        return sum(1 for owner in owners if (owner == name or self._can_reach(name, owner)) and self._is_serving(owner))

    def is_steady(self, name: str, owners: list[str]) -> bool:
        """Return whether the node and its reachable ``owners`` have healthy disks and have had no recent fault."""
        now, nodes = self._world.timeline.now, [name, *(owner for owner in owners if owner != name)]
        if self._has_link_faults or now - self.changed_at(nodes) < _STEADY_SECONDS or not self._is_serving(name):
            return False
        reached = [owner for owner in owners if owner == name or self._can_reach(name, owner)]
        return all(self._has_good_disk(each) for each in (name, *reached))

    def is_fully_connected(self, name: str, owners: list[str]) -> bool:
        """Return whether ``name`` and all ``owners`` are healthy and can certainly reach each other."""
        return all(self.reachable_owner_count(each, owners) == len(owners) for each in (name, *owners))

    def has_stable_majority(self, name: str, owners: list[str], seconds: float) -> bool:
        """Return whether ``name`` and a majority of ``owners`` have been healthy and connected for ``seconds``.

        Every owner outside that majority must be down or completely cut off from the majority. The result is False if
        such an owner is partly reachable, or if a reachable owner is paused or has a faulty disk.
        """
        now, nodes = self._world.timeline.now, dict.fromkeys([name, *owners])
        if self._has_link_faults or now - self.changed_at(list(nodes)) < seconds:
            return False
        side = [each for each in nodes if each == name or (self._can_reach(name, each) and self._is_serving(each))]
        return (
            2 * sum(owner in side for owner in owners) > len(owners)
            and all(self._is_serving(each) and self._has_good_disk(each) for each in side)
            and all(self._can_reach(each, other) for each in side for other in side if each != other)
            and all(self._is_isolated(owner, side) for owner in owners if owner not in side)
        )

    def _is_isolated(self, name: str, side: list[str]) -> bool:
        is_cut_off = all((name, each) in self._blocked and (each, name) in self._blocked for each in side)
        return not self._world.processes[name].is_up or is_cut_off

    def _can_reach(self, name: str, other: str) -> bool:
        return (
            self._world.processes[other].is_up
            and (name, other) not in self._blocked
            and (other, name) not in self._blocked
        )

    def _is_serving(self, name: str) -> bool:
        process = self._world.processes[name]
        # A node that has left the cluster is not expected to serve requests.
        return process.is_up and not process.is_paused and not process.node.stopping and name in self._world.members()

    def _has_good_disk(self, name: str) -> bool:
        process = self._world.processes[name]
        is_slow = process.sync_seconds != process.usual_sync_seconds
        return (
            not is_slow
            and process.disk.capacity_bytes is None
            and not process.disk.fail_sync
            and not process.is_read_only
        )

    def _partition(self, sides: str) -> None:
        directions = self._between_known_nodes(parse_partition(sides, self._names))
        self._blocked.update(dict.fromkeys(directions))
        self._direction_changed_at.update(dict.fromkeys(directions, self._world.timeline.now))
        self._world.cut(directions)

    def _heal(self) -> None:
        now = self._world.timeline.now
        self._direction_changed_at.update(dict.fromkeys(self._blocked, now))
        if self._has_link_faults:
            self._has_link_faults, self._link_faults_changed_at = False, now
        self._blocked.clear()
        self._world.heal()

    def _apply_to_links(self, fault: Fault) -> None:
        settings: dict[str, Any] = dict(fault.params)
        directions = self._between_known_nodes(parse_directions(settings.pop("directions"), self._names))
        if fault.kind == "firewall":
            self._world.firewall(directions)
        elif fault.kind == "limit_bandwidth":
            self._world.limit_bandwidth(directions, **settings)
        else:
            overtake = settings.pop("reorder", 0.0)
            self._world.rule(directions, BadLine(clog=fault.kind == "hold_messages", overtake=overtake, **settings))

    def _apply_to_node(self, kind: str, name: str, fault: Fault) -> None:
        world = self._world
        process = world.processes.get(name)
        if process is None:
            raise ConfigError(f"the plan's {kind} names {name!r}; there are {', '.join(world.names)}")
        if kind == "start":
            self._start(name)
        elif kind == "crash_in_commit":
            process.crash_in_commit(loses_power=bool(fault.params["loses_power"]))
        elif kind == "set_clock_rate":
            process.run_clock_at(cast("float", fault.params["rate"]))
        elif kind == "jump_clock":
            process.clock.jump_ms(cast("int", fault.params["by_ms"]))
        elif kind == "fill_disk":
            process.disk.capacity_bytes = sum(len(file.data) for file in process.disk.files.values())
        elif kind == "repair_disk":
            _repair_disk(process)
        elif kind == "fail_fsync":
            process.disk.fail_sync = True
        elif kind == "slow_disk":
            seconds = cast("float", fault.params["seconds"])
            process.set_sync_seconds((seconds, seconds * 2) if seconds else process.usual_sync_seconds)
        elif kind in ("flush", "compact", "kill_worker"):
            process.run_maintenance(kind)
        else:
            {
                "kill": world.kill, "lose_power": world.lose_power, "stop": world.stop,
                "pause": world.pause, "hang": world.hang, "resume": world.resume, "stall_disk": world.stall_disk,
            }[kind](name)  # fmt: skip

    def check_corruption(self, name: str) -> None:
        """Record a failure if a running node has corrupt tables that no fault explains."""
        process = self._world.processes[name]
        if (
            process.is_up
            and name not in self.corrupted
            and (corrupt_tables := process.engine.stats().get("damaged_tables", 0))
        ):
            self.recovery_failures.append(f"{name}: {corrupt_tables} damaged tables")

    def _start(self, name: str) -> None:
        process, timeline = self._world.processes[name], self._world.timeline
        if name not in self._world.members():
            return
        if process.is_up:
            if process.node.stopping:
                timeline.at(timeline.now + _STOPPING_SECONDS, partial(self._start, name))
            return
        self._node_changed_at[name] = timeline.now
        try:
            self._world.start(name)
            self.check_corruption(name)
        except (ConfigError, CorruptionError) as error:
            self.recovery_failures.append(f"{name}: {error}")
        except OSError as error:
            if not process.disk.fail_sync and process.disk.capacity_bytes is None:
                self.recovery_failures.append(f"{name}: {error}")


def _repair_disk(process: Process) -> None:
    process.disk.capacity_bytes = None
    process.disk.fail_sync = False
