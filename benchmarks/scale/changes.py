"""A machine joins, another fails and is force-removed, and a third is decommissioned, all under load."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple

from benchmarks.scale.cluster import AP, CP, DEADLINE_MS, Call, Machines
from kvbus.client.replies import Outcome
from kvbus.cluster.membership import TOPOLOGY_FRAME_KINDS

_CLIENTS, _CALLS_PER_SECOND = 4, 100
_OUTAGE_SECONDS = 8.0
_DETECTION_SECONDS = 2.0
"""A machine without power closes no connections, so only missing heartbeats reveal its failure.

A put that was sent to it by then has an unknown outcome, and the client must not repeat it.
"""


class Change(NamedTuple):
    """The cost of one change and the state after it.

    Attributes:
        minimum: The number of replicas that the machine holds after its join, or held before its removal.
        racks: The lowest number of racks that hold a replica of one partition.
        failed_at: When each failed call started, in seconds from the start of the change.
        is_silent: Whether the change began with a power failure.
        lost: The number of acknowledged puts that a get does not return after the change.
    """

    name: str
    seconds: float
    moved: int
    minimum: int
    topology_bytes: int
    replica_sets: int
    racks: int
    calls: int
    failed_at: list[float]
    is_silent: bool
    lost: int

    @property
    def has_avoidable_failures(self) -> bool:
        """Whether a call has failed that was neither in flight at the failure nor sent before anyone could notice."""
        return any(at > (_DETECTION_SECONDS if self.is_silent else 0.0) for at in self.failed_at)


class _Traffic:
    """Clients that put new keys into both keyspaces and get acknowledged ones, at a fixed rate."""

    def __init__(self, cluster: Machines) -> None:
        self._world, self._rng, self._numbers = cluster.world, Random(1), count()
        self._shells = [cluster.world.open_shell(routing="topology") for _ in range(_CLIENTS)]
        self._acknowledged: list[tuple[str, bytes]] = []
        self.calls = 0
        self.failed_at: list[float] = []
        self._call()

    def _call(self) -> None:
        timeline, rng, started_at = self._world.timeline, self._rng, self._world.timeline.now
        is_get = bool(self._acknowledged) and rng.random() < 0.5
        keyspace, key = (
            rng.choice(self._acknowledged) if is_get else (rng.choice((AP, CP)), b"%d" % next(self._numbers))
        )

        def settle(outcome: Outcome) -> None:
            self.calls += 1
            if isinstance(outcome, Exception) or (is_get and not _has_value(outcome, key)):
                self.failed_at.append(started_at)
            elif not is_get:
                self._acknowledged.append((keyspace, key))

        rng.choice(self._shells).submit(Call(keyspace, key, None if is_get else key, settle))
        timeline.at(started_at + 1 / _CALLS_PER_SECOND, self._call)

    def count_lost(self) -> int:
        """Get every acknowledged key, and wait until all earlier calls have ended."""
        found: list[bool] = []
        expected = list(self._acknowledged)

        def settle(key: bytes, outcome: Outcome) -> None:
            found.append(_has_value(outcome, key))

        for keyspace, key in expected:
            self._shells[0].submit(Call(keyspace, key, None, partial(settle, key)))
        self._world.timeline.run(DEADLINE_MS / 1000)
        return len(expected) - sum(found)


def _has_value(outcome: Outcome, value: bytes) -> bool:
    return value in getattr(outcome, "values", ())


def _lose(cluster: Machines, fail: Callable[[str], None], machine: str) -> None:
    for name in cluster.nodes[machine]:
        fail(name)
    cluster.world.timeline.run(_OUTAGE_SECONDS)
    cluster.leave(machine, is_lost=True)


def measure_changes(cluster: Machines, *, loses_power: bool = False) -> Iterator[Change]:
    """Make the three changes, and yield the result of each. The failing machine's nodes crash, or lose their power."""
    world, traffic = cluster.world, _Traffic(cluster)
    world.timeline.run(2.0)
    failure, fail = ("loses its power", world.lose_power) if loses_power else ("crashes", world.kill)
    steps: list[tuple[str, str, Callable[[str], None]]] = [
        ("joins", "d", cluster.join),
        (f"{failure} and is force-removed", "b", partial(_lose, cluster, fail)),
        ("is decommissioned", "c", cluster.leave),
    ]

    def racks() -> list[list[str]]:
        return [[world.topology.members[node].rack for node in row] for row in world.topology.owners]

    for event, machine, change in steps:
        cluster.moved, traffic.calls, traffic.failed_at = 0, 0, []
        for process in cluster.processes:
            process.sent_bytes.clear()
        started_at, before = world.timeline.now, racks()
        change(machine)
        seconds, lost, after = world.timeline.now - started_at, traffic.count_lost(), racks()
        yield Change(
            f"machine {machine} {event}", seconds, cluster.moved, sum(row.count(machine) for row in (*before, *after)),
            sum(process.sent_bytes[kind] for process in cluster.processes for kind in TOPOLOGY_FRAME_KINDS),
            len(world.topology.groups), min(len(set(row)) for row in after), traffic.calls,
            [at - started_at for at in traffic.failed_at], loses_power and machine == "b", lost,
        )  # fmt: skip
