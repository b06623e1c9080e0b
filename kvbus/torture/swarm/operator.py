"""The simulated operator, who runs admin commands and replaces data directories as the manual describes.

The operator replaces data directories one at a time. The next replacement starts as soon as the previous node reports
that it is ready, without any check of that node's data.

The operator never passes ``--force``. The cluster itself has to refuse a command that would lose acknowledged CP
writes.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import NamedTuple, cast

from kvbus.core.quorum import mask_of
from kvbus.core.topology.document import Document
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.node.verification import can_start, verify_directory
from kvbus.plugins import engine_tools
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.plan import SWARM_THEMES, Fault, Plan
from kvbus.torture.swarm.clocks import WrongClocks
from kvbus.torture.swarm.config_files import edit_file
from kvbus.torture.swarm.losses import Losses
from kvbus.torture.swarm.restores.clones import Clone
from kvbus.torture.swarm.rollbacks import Rollback, newest_segment
from kvbus.torture.swarm.session import new_keyspace

_POLL_SECONDS = 0.1
_RESTART_SECONDS = 1.0
_LOG_HEADER_BYTES = 40
_HOUR_MS = 3_600_000


class _Backup(NamedTuple):
    """A copy of a data directory, and the members that its topology names."""

    disk: MemoryDisk
    members: list[NodeIndex]
    had_met_all_members: bool


class Operator:
    """Applies the faults of a plan.

    Attributes:
        modes: Maps each keyspace to its initial mode, or to the modes of all successful commands that added it. Two
            different modes for one keyspace indicate a bug.
        replicas: The highest replication factor, summed over all data centres, that the cluster has acknowledged.
        losses: The replicas that faults have destroyed.
        clocks: The wall clocks that are wrong.
    """

    def __init__(self, plan: Plan, world: World, on_keyspace: Callable[[str, str], object]) -> None:
        """Create the operator. ``on_keyspace`` receives the name and mode of each keyspace that is added."""
        self._plan, self._world, self._on_keyspace = plan, world, on_keyspace
        self.injector = FaultInjector(world, plan.names())
        self.losses = Losses(world, self.injector, has_wrong_clocks=plan.has_fault("wrong_clock", "jump_clock"))
        self.clocks = WrongClocks(world)
        self.modes = {name: [mode] for name, mode in plan.keyspaces().items()}
        self.replicas = plan.replicas
        # In the other plans, a directory is copied while its node runs, and a later fault starts a replaced one.
        self._restarts_nodes = plan.theme in SWARM_THEMES
        self._backups: dict[NodeIndex, _Backup] = {}
        # Faults that wait until the cluster can survive them. Each returns True once it has been applied.
        self._deferred: list[Callable[[], bool]] = []
        # Faults that wait until a rolled-back node has met a peer that knows of the rollback.
        self._held: list[Fault] = []
        self._joining: set[str] = set()
        self._removals: Counter[str] = Counter()
        self._clones: list[Clone] = []
        self._truncating: set[str] = set()
        self._truncated: dict[str, None] = {}
        self._has_ended = self._is_retired = False
        self._poll()

    def apply(self, fault: Fault) -> None:
        """Apply one fault. A fault that concerns a node that is not a member has no effect."""
        if self.losses.must_meet or self._held:
            self._held.append(fault)
            return
        kind, params = fault.kind, fault.params
        name, via = str(params.get("node", "")), str(params.get("via", ""))
        if kind in ("add_keyspace", "set_keyspace"):
            self._change_keyspace(kind, params, via)
        elif kind == "raise_replicas":
            self._raise_replicas(cast("int", params["by"]), via, [ks for ks in self.modes if self.modes[ks][0] == "ap"])
        elif kind == "join":
            if name not in self._world.members() and not self._removals[name]:
                self._join(name, via)
        elif not name:
            self.injector.apply(fault)
        elif not (managed := [each for each in name.split(",") if self._is_managed(each)]):
            return
        elif kind == "leave":
            self._remove(managed, {}, via)
        elif kind == "cancel_leave":
            self._world.change_members("admin.leave", {"name": ",".join(managed), "cancel": True}, via=via)
        elif kind == "set_weight":
            self._world.change_members("admin.weigh", {"name": name, "weight": params["weight"]}, via=via)
        elif kind == "force_remove":
            self._defer(partial(self._force_remove, managed, via))
        elif kind == "wrong_clock":
            self.clocks.shift(name, cast("int", params["by_hours"]) * _HOUR_MS)
        elif kind == "edit_file":
            edit_file(self._world, name, omits_stored=params["omits_stored"] is True)
        elif kind == "copy_disk":
            self._back_up(name)
        elif kind in ("replace_disk", "restore_disk"):
            now = self._world.timeline.now
            self._defer_on(name, partial(self._replace, name, now, restores=kind == "restore_disk"))
        elif kind == "corrupt_table":
            self._defer_on(name, partial(self._corrupt, name, cast("float", params["position"])))
        elif kind == "damage_manifest":
            self._defer_on(
                name, partial(self._damage_manifest, name, cast("int", params["bytes"]), params["truncates"] is True)
            )
        elif kind == "lose_log_tail":
            self._defer_on(name, partial(self._begin_truncation, name, cast("int", params["bytes"])))
        elif kind == "roll_back":
            rollback = Rollback(self._world, self.injector, self.losses, params, self._can_restart, self._start_damaged)
            self._defer(partial(next, rollback.steps(), True))
        elif kind == "boot_clone":
            clone = Clone(self._world, self.injector, self.losses, params, self._can_restart)
            self._clones.append(clone)
            self._defer(partial(next, clone.steps(), True))
        elif name not in self._truncating:
            self.injector.apply(fault)
            if kind == "fail_fsync":
                self.losses.record_failing_disk(name)

    def end_faults(self) -> None:
        """Correct all wall clocks, and heal the cluster."""
        self.clocks.correct_all()
        self.heal()

    def heal(self) -> None:
        """Heal the network, repair the machines and start every member that is down. No running node is restarted."""
        self._has_ended = True
        self._deferred.clear()
        self._held.clear()
        self._truncating.clear()
        self.injector.apply(Fault(0.0, "heal"))
        for name in self._world.processes:
            self.injector.repair_machine(name)
        self._reconcile_processes()

    def retire(self) -> None:
        """Stop watching the cluster, so that a member that is down stays down."""
        self._is_retired = True

    def has_unrepairable_group(self) -> bool:
        """Return whether a member whose tables a fault has corrupted holds the only current replica of a Raft group."""
        processes = [self._world.processes[name] for name in self.injector.corrupted if self._is_managed(name)]
        return any(each.is_up and each.node.stats().get("cp_unrepairable_groups") for each in processes)

    def replace_corrupt_directories(self) -> None:
        """Give each member with corrupt tables an empty data directory, which is the remedy in the manual.

        A witness gets one too if it would otherwise insist on the writes of an unrepairable group.
        """
        topology = self._world.topology
        witnesses = topology.names(topology.witnesses) if self.has_unrepairable_group() else []
        for name in [
            each for each in {**self.injector.corrupted, **dict.fromkeys(witnesses)} if self._is_managed(each)
        ]:
            self._install(name, None)

    def rebuild(self, name: str) -> None:
        """Restart a member with an empty data directory, whatever the state of the other members."""
        self._install(name, None)

    def restart_all(self) -> None:
        """Crash every member and start them again. The crash is a power failure if that may lose no write."""
        for name in self._world.members():
            (self._world.lose_power if self._plan.sync == "batch" else self._world.kill)(name)
        self._reconcile_processes()

    def _is_managed(self, name: str) -> bool:
        return name in self._world.members() and name in self._world.processes and name not in self._joining

    def _can_restart(self, name: str) -> bool:
        return self._is_managed(name) and name not in self._truncating

    def _defer(self, attempt: Callable[[], bool]) -> None:
        self.losses.poll()
        if not attempt():
            self._deferred.append(attempt)

    def _defer_on(self, name: str, attempt: Callable[[], bool]) -> None:
        """Defer a fault of the node ``name``, and drop it if that node stops being a member."""
        self._defer(lambda: not self._is_managed(name) or attempt())

    def _poll(self) -> None:
        if self._is_retired:
            return
        self.losses.poll()
        held, self._held = self._held, []
        for fault in held:
            self.apply(fault)
        deferred, self._deferred = self._deferred, []
        self._deferred = [attempt for attempt in deferred if not attempt()] + self._deferred
        if self._has_ended:
            self._reconcile_processes()
        self._world.timeline.at(self._world.timeline.now + _POLL_SECONDS, self._poll)

    def _reconcile_processes(self) -> None:
        """Start members that are down and stop former members."""
        world = self._world
        for name, process in list(world.processes.items()):
            if not self._is_managed(name):
                self._stop_former_member(name)
            elif not process.is_up:
                if not self.injector.recovery_failures:
                    self.injector.apply(Fault(0.0, "start", {"node": name}))
            elif self.losses.is_pending(name) and not self._knows_a_member(
                name, process.topology.state.current_members()
            ):
                self._install(name, None)

    def _stop_former_member(self, name: str) -> None:
        process = self._world.processes[name]
        if process.is_up:
            if not process.topology.state.entries[process.index].is_gone:
                # This node never learnt that it was force-removed, so it kept accepting writes. Any of those writes
                # that did not reach a quorum may be lost.
                self.losses.weak_writes_after = self._world.timeline.now
            self._world.kill(name)

    def _change_keyspace(self, kind: str, params: Mapping[str, object], via: str) -> None:
        name = str(params["keyspace"])
        if kind == "set_keyspace":
            if name in self.modes:
                self._world.change_members(
                    "admin.keyspace", {"name": name, "r": params["r"], "w": params["w"]}, via=via
                )
            return
        mode = str(params["mode"])

        def added(reply: Mapping[str, object]) -> None:
            if name not in self.modes:
                self._on_keyspace(name, mode)
            self.modes.setdefault(name, []).append(mode)

        self._world.change_members("admin.keyspace", new_keyspace(name, mode), added, via=via)

    def _raise_replicas(self, by: int, via: str, ap_keyspaces: list[str], reply: object = None) -> None:
        """Give ``ap_keyspaces`` majority quorums, and then add replicas to the cluster or to its first data centre."""
        world = self._world
        if ap_keyspaces:
            fields = {"name": ap_keyspaces[0], "r": "quorum", "w": "quorum"}
            callback = partial(self._raise_replicas, by, via, ap_keyspaces[1:])
            world.change_members("admin.keyspace", fields, callback, via=via)
            return
        before = world.topology.replicas
        after = before + by if isinstance(before, int) else {**before, min(before): before[min(before)] + by}

        def raised(reply: Mapping[str, object]) -> None:
            self.replicas = max(self.replicas, total_replicas(after))

        world.change_members("admin.replicas", {"replicas": after}, raised, via=via)

    def _join(self, name: str, via: str = "") -> None:
        if name in self._joining:
            return
        if name in self._world.processes:
            self._stop_former_member(name)
        self._joining.add(name)
        self.injector.corrupted.pop(name, None)
        self._world.skip_directory_wait()

        def started() -> None:
            self._joining.discard(name)
            self.losses.record_restarts_before_welcome()

        self._world.join(name, started, via=via, refused=partial(self._join_again, name, via))

    def _join_again(self, name: str, via: str) -> None:
        """Retry after a delay, as systemd would, when a member with an emptied data directory has failed to join."""

        def again() -> None:
            self._joining.discard(name)
            if name in self._world.members():
                self._join(name, via)

        self._world.timeline.at(self._world.timeline.now + _RESTART_SECONDS, again)

    def _remove(self, names: list[str], fields: Mapping[str, object], via: str) -> None:
        def done(reply: object = None) -> None:
            self._removals.subtract(names)
            if fields.get("lost"):
                # The node may have accepted a write without a quorum since the last poll.
                self.losses.weak_writes_after = self._world.timeline.now

        self._removals.update(names)
        self._world.change_members("admin.leave", {"name": ",".join(names), **fields}, done, via=via, refused=done)
        self.clocks.keep_minority()

    def _force_remove(self, names: list[str], via: str) -> bool:
        """Force-remove members with one command, even while another member is being rebuilt.

        Return False, which postpones the removal, if another node has corrupt tables, a truncated log or an
        unnoticed rollback. The cluster may be unaware of such damage.
        """
        world, losses = self._world, self.losses
        if not (names := [name for name in names if self._is_managed(name)]):
            return True
        damaged = *self.injector.corrupted, *self._truncating, *self._truncated, *losses.unaware
        if any([other] != names for other in damaged):
            return False
        nodes, started_at = mask_of([world.topology.index[name] for name in names]), world.timeline.now
        is_second_loss = not all(map(losses.can_lose, names))

        def is_repaired() -> bool:
            nonlocal started_at, is_second_loss
            is_removing = any(self._removals[name] for name in names)
            is_second_loss = is_second_loss or _share_a_partition(world.topology.state, nodes)
            if is_removing or world.is_rebalancing():
                started_at = losses.weak_writes_after = world.timeline.now
                if is_second_loss:
                    losses.ap_writes_after = started_at
            return not is_removing and (not nodes & ~world.topology.member_mask or losses.have_caught_up(started_at))

        self._remove(names, {"lost": True}, via)
        for name in names:
            losses.add(name, is_repaired)
        is_repaired()
        return True

    def _back_up(self, name: str) -> None:
        """Copy the data directory of a node. In a swarm plan, the node is down meanwhile."""
        if not self._restarts_nodes:
            self._copy_directory(name)
        elif self._world.processes[name].is_up and not self.losses.is_pending(name):
            self._world.kill(name)
            self._copy_directory(name)
            self.injector.apply(Fault(0.0, "start", {"node": name}))

    def _copy_directory(self, name: str) -> None:
        process = self._world.processes[name]
        members, identity = process.topology.state.current_members(), process.directory.identity
        self._backups[process.index] = _Backup(deepcopy(process.disk), members, not identity.unchecked_since_ms)

    def _replace(self, name: str, due_at: float, *, restores: bool) -> bool:
        if not self.losses.can_lose(name) or name in self._truncating:
            return False
        if any(clone.is_running_as(name) for clone in self._clones):
            # The clone could take the new directory's place. See membership-rules.md, "Combinations of faults".
            return False
        backup = self._backups.get(self._world.processes[name].index) if restores else None
        if backup is not None or not restores:
            # If the fault has been postponed, the plan's start of the node may have passed.
            self._install(name, backup, starts=self._restarts_nodes or self._world.timeline.now > due_at)
        return True

    def _install(self, name: str, backup: _Backup | None, *, starts: bool = True) -> None:
        """Give a member a backup or an empty directory. A member that must join again starts in any case."""
        world = self._world
        process = world.processes[name]
        world.kill(name)
        self.injector.corrupted.pop(name, None)
        self.losses.add(name, partial(self._is_rebuilt, name, process.index))
        initial_members = [NodeIndex(node) for node in range(self._plan.nodes)]
        if backup is not None and self._knows_a_member(name, backup.members):
            process.disk = deepcopy(backup.disk)
            process.disk.stamped = f"restored at {world.timeline.now}"
            process.disk.capacity_bytes = None
            self.losses.record_rollback(name, had_met_all_members=backup.had_met_all_members)
        elif not process.config.join and self._knows_a_member(name, initial_members):
            process.disk = MemoryDisk()
        else:
            self._join(name)
            return
        world.skip_directory_wait()
        if starts:
            self.injector.apply(Fault(0.0, "start", {"node": name}))

    def _knows_a_member(self, name: str, known: list[NodeIndex]) -> bool:
        """Return whether the nodes in ``known`` include a current member other than ``name``.

        If the result is False, the node ``name`` cannot find the cluster and must be started with the ``join`` setting.
        The result is also True if ``name`` is the only member.
        """
        topology = self._world.topology
        others = topology.member_mask & ~(1 << topology.index[name])
        return not others or any(others >> node & 1 for node in known)

    def _is_rebuilt(self, name: str, node: NodeIndex) -> bool:
        world = self._world
        if not world.topology.member_mask >> node & 1:
            return not world.is_rebalancing()
        process = world.processes[name]
        return name not in self._joining and process.is_up and process.node.is_ready()

    def _corrupt(self, name: str, position: float) -> bool:
        """Flip four bytes in the node's tables.

        ``position`` is the offset of these bytes, as a fraction of the tables' total size.
        """
        process = self._world.processes[name]
        tables = [file.data for path, file in sorted(process.disk.files.items()) if path.startswith("table-")]
        if not any(tables) or not self.losses.can_lose(name):
            return False
        offset = int(position * (sum(map(len, tables)) - 1))
        for data in tables:
            if 0 <= offset < len(data):
                data[offset : offset + 4] = bytes(byte ^ 0x55 for byte in data[offset : offset + 4])
            offset -= len(data)
        self._world.log_event(name, "table corrupted")
        self.injector.corrupted[name] = None

        def is_repaired() -> bool:
            if self._world.topology.member_mask >> process.index & 1:
                if name in self.injector.corrupted:
                    self.losses.weak_writes_after = self._world.timeline.now
                return name not in self.injector.corrupted
            # Clear the mark only if no new node has joined under the same name, because that node may have corrupt
            # tables too.
            if self._world.processes[name] is process:
                self.injector.corrupted.pop(name, None)
            return not self._world.is_rebalancing()

        self.losses.add(name, is_repaired)
        return True

    def _damage_manifest(self, name: str, size_bytes: int, truncates: bool) -> bool:
        """Restart a node whose manifest is truncated, or has a flipped bit, ``size_bytes`` before its end."""
        if not self.losses.can_lose(name) or name in self._truncating:
            return False
        self._world.kill(name)
        files = self._world.processes[name].disk.files
        for path in sorted(path for path in files if path.startswith("manifest-") and files[path].data)[-1:]:
            offset = max(len(files[path].data) - size_bytes, 0)
            if truncates:
                files[path].shorten(offset)
            else:
                files[path].data[min(offset, len(files[path].data) - 1)] ^= 1
        self._world.log_event(name, "manifest damaged")
        self._start_damaged(name)
        return True

    def _start_damaged(self, name: str) -> None:
        """Start a node. It gets an empty directory if ``kvbus verify`` says that it cannot start with its own.

        So does a node whose manifest has lost an edit, and names a table that the engine had begun to remove.
        """
        reports = list(verify_directory(self._world.processes[name].disk, engine_tools("lsm")))
        has_lost_table = name not in self.injector.corrupted and any(r.kind == "table" and r.damage for r in reports)
        if can_start(reports) and not has_lost_table:
            self.injector.apply(Fault(0.0, "start", {"node": name}))
        else:
            self._world.log_event(name, "damaged directory replaced")
            self._install(name, None)

    def _begin_truncation(self, name: str, size_bytes: int) -> bool:
        """Kill a node, and truncate its log once the other replicas have every write that the node acknowledged.

        A node cannot detect that its disk has dropped whole synced records. No protocol survives such a loss together
        with a second fault, so the truncation waits until the cluster has no other faults.
        """
        if name in self._truncating:
            return True
        if not self.losses.can_lose(name):
            return False
        self._world.kill(name)
        self._truncating.add(name)
        self._deferred.append(partial(self._truncate, name, size_bytes, self._world.timeline.now))
        return True

    def _truncate(self, name: str, size_bytes: int, killed_at: float) -> bool:
        world, losses = self._world, self.losses
        if self._is_managed(name):
            if not losses.can_lose(name) or not losses.have_caught_up(killed_at, without=name):
                return False
            disk = world.processes[name].disk
            if path := newest_segment(disk):
                # The zeros that pad a segment do not count.
                disk.files[path].shorten(max(_LOG_HEADER_BYTES, len(disk.files[path].data.rstrip(b"\0")) - size_bytes))
            world.log_event(name, "log truncated")
            losses.add(name, partial(self._has_recovered_tail, name, world.timeline.now))
            losses.ap_deletes_after = world.timeline.now
            self._truncated[name] = None
            self._start_damaged(name)
        self._truncating.discard(name)
        return True

    def _has_recovered_tail(self, name: str, truncated_at: float) -> bool:
        if self.losses.have_caught_up(truncated_at):
            self._truncated.pop(name, None)
        return name not in self._truncated


def _share_a_partition(document: Document, nodes: NodeMask) -> bool:
    """Return whether several of ``nodes`` hold data of one partition, as its owners or as the source of a move."""
    sources = {partition: [move.source] for partition, move in document.moves.items() if move.source is not None}
    rows = (mask_of([*row, *sources.get(partition, ())]) for partition, row in enumerate(document.owners))
    return any((row & nodes).bit_count() > 1 for row in rows)
