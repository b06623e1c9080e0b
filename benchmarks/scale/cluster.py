"""A simulated cluster of machines that each run several nodes, and the operations of its clients."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import cast

from benchmarks.harness.measurement import BenchmarkError
from kvbus.cli.cluster.init.machines import Machine
from kvbus.cli.cluster.init.node_files import section
from kvbus.cli.cluster.init.plan import plan
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.replies import Outcome
from kvbus.core.keyspace import Keyspace
from kvbus.ports.engine import EngineSettings
from kvbus.sim.metered_process import MeteredProcess
from kvbus.sim.world import World

AP, CP = "default", "strong"
DEADLINE_MS = 5000
_MACHINES = "abcd"
_START_GAP_SECONDS = 0.5
_CHANGE_SECONDS = 300.0
_POLL_SECONDS = 0.05


class Call(Operation):
    """A client operation that passes its outcome to ``then``. It is a put if it has a value, and else a get."""

    __slots__ = ("_then",)

    def __init__(self, keyspace: str, key: bytes, value: bytes | None, then: Callable[[Outcome], object]) -> None:
        super().__init__(
            "get" if value is None else "put", RequestParams(keyspace, DEADLINE_MS, NO_OPTIONS), key, value
        )
        self._then = then

    def settle(self, outcome: Outcome) -> None:
        """Complete the operation."""
        super().settle(outcome)
        self._then(outcome)


class Machines:
    """The machines a, b and c, with the settings that ``kvbus init`` chooses for them. The machine d may join.

    Attributes:
        nodes: The names of each machine's nodes.
        moved: The number of replicas that have changed their owner.
    """

    def __init__(self, per_machine: int, raft_groups: int | None = None) -> None:
        self.nodes = {
            machine: [f"n{at * per_machine + number + 1}" for number in range(per_machine)]
            for at, machine in enumerate(_MACHINES)
        }
        hosts = [Machine(machine, machine) for machine in _MACHINES[:-1]]
        files = plan(Path(os.devnull, "new"), hosts, insecure=True, nodes_per_machine=per_machine)
        settings = cast("dict[str, int]", section(files.shared, "cluster"))
        self.world = World(
            len(hosts) * per_machine, partitions=settings.get("partitions", 64),
            raft_groups=raft_groups or settings["raft_groups"], copysets=True,
            keyspaces={AP: Keyspace(name=AP), CP: Keyspace(name=CP, mode="cp")}, storage=EngineSettings(),
            repair_seconds=10.0, racks={name: machine for machine, names in self.nodes.items() for name in names},
            process_class=MeteredProcess,
        )  # fmt: skip
        self.world.network.delay_seconds = (0.0001, 0.0002)
        self.moved, self._owners = 0, self.world.topology.owners
        self.wait_until_stable()

    @property
    def processes(self) -> list[MeteredProcess]:
        """The processes of all current and former members."""
        return cast("list[MeteredProcess]", list(self.world.processes.values()))

    def join(self, machine: str) -> None:
        """Start the nodes of a machine one after the other, and wait until they hold their data."""
        for name in self.nodes[machine]:
            self.world.join(name)
            self._wait(_START_GAP_SECONDS, lambda: False)
        self.wait_until_stable()

    def leave(self, machine: str, *, is_lost: bool = False) -> None:
        """Remove the nodes of a machine with one command, wait until they have left, and stop them."""
        world, names = self.world, self.nodes[machine]
        via = next(name for name in world.members() if name not in names)
        world.change_members("admin.leave", {"name": ",".join(names), "lost": is_lost}, via=via)
        self.wait_until_stable()
        if any(name in world.members() for name in names):
            raise BenchmarkError(f"the cluster has refused to remove machine {machine}")
        for name in names:
            world.kill(name)

    def wait_until_stable(self) -> None:
        """Wait until no change is in progress and all members are ready."""
        world = self.world

        def is_stable() -> bool:
            if world.pending_admin_commands or world.is_rebalancing() or world.leaving() or not world.is_agreed():
                return False
            return all(world.processes[name].node.is_ready() for name in world.members())

        if not self._wait(_CHANGE_SECONDS, is_stable):
            raise BenchmarkError(f"the cluster is not stable after {_CHANGE_SECONDS:.0f} s")

    def _wait(self, seconds: float, is_done: Callable[[], bool]) -> bool:
        for _ in range(round(seconds / _POLL_SECONDS)):
            self.world.timeline.run(_POLL_SECONDS)
            before, self._owners = self._owners, self.world.topology.owners
            if before is not self._owners:
                self.moved += sum(len(set(new) - set(old)) for old, new in zip(before, self._owners, strict=True))
            if is_done():
                return True
        return False
