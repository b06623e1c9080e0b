"""The throughput of a saturated cluster in which each node has a core of its own."""

import sys
from collections.abc import Callable
from itertools import cycle
from queue import SimpleQueue
from random import Random
from types import FrameType
from typing import Any, NamedTuple

from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from benchmarks.scale.cluster import AP, CP, Call, Machines
from kvbus.client.replies import Outcome
from kvbus.sim.client import ClientShell

_VALUE = b"v" * VALUE_BYTES


class Load(NamedTuple):
    """Closed loops of puts with ``batch`` new keys in each call. ``calls`` are in flight for every three nodes.

    The ``clients`` take turns. Each keeps its coordinators, so with few clients, chance decides the busiest node.
    The rate of batches varies by 5 % from one tenth of a second to the next, so they are measured ``duration_factor``
    times as long.
    """

    name: str
    keyspace: str
    batch: int
    calls: int
    clients: int
    duration_factor: int = 1


LOADS = (
    Load("AP put", AP, 1, 96, 128),
    Load("AP put_many(128)", AP, 128, 8, 512, duration_factor=6),
    Load("CP put", CP, 1, 96, 32),
)


class Capacity(NamedTuple):
    """The keys per second, and the fractions of a core that the busiest and the average node use."""

    rate: float
    busiest: float
    mean: float


def _count_lines[Result](function: Callable[[], Result]) -> tuple[Result, int]:
    if sys.gettrace():
        # The enclosing call counts these lines.
        return function(), 0
    # The queue's method serves as a trace function that runs no Python code.
    events = SimpleQueue[object]()

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        return None if "/kvbus/sim/" in frame.f_code.co_filename or frame.f_code.co_filename == __file__ else events.put

    sys.settrace(on_call)
    try:
        return function(), events.qsize()
    finally:
        sys.settrace(None)


class _Loops:
    def __init__(self, cluster: Machines, load: Load, shells: list[ClientShell]) -> None:
        self._timeline, self._load, self._rng = cluster.world.timeline, load, Random(1)
        self._shells = cycle(shells)
        self.completed, self.is_running = 0, True
        self.failures: list[Exception] = []

    def call(self) -> None:
        """Put one batch, and then the next one."""
        remaining, shell = self._load.batch, next(self._shells)

        def settle(outcome: Outcome) -> None:
            nonlocal remaining
            remaining -= 1
            self.completed += 1
            if isinstance(outcome, Exception):
                self.failures.append(outcome)
            if not remaining and self.is_running:
                self._timeline.at(self._timeline.now, self.call)

        for _ in range(remaining):
            shell.submit(Call(self._load.keyspace, b"key%010d" % self._rng.getrandbits(32), _VALUE, settle))


def measure_capacity(cluster: Machines, load: Load, seconds: float) -> Capacity:
    """Saturate the cluster for twice ``seconds`` of virtual time, and measure the second half.

    During the first half, the calls in flight collect at the busiest nodes, which then limit the throughput.
    """
    world, rng = cluster.world, Random(1)
    timeline, members = world.timeline, world.members()
    shells = [
        world.open_shell(rng.choice(members), routing="topology", packing=load.batch > 1) for _ in range(load.clients)
    ]
    # A client connects, fetches the topology and learns the Raft leaders during its first calls.
    for _ in range(2):
        for shell in shells:
            for _ in range(3 * world.topology.raft_groups if load.keyspace == CP else 1):
                shell.submit(Call(load.keyspace, b"warm%d" % rng.getrandbits(32), b"", lambda outcome: None))
        timeline.run(0.5)
    loops, processes = _Loops(cluster, load, shells), cluster.processes
    for process in processes:
        process.line_counter = _count_lines
    for _ in range(load.calls * len(members) // 3):
        timeline.at(timeline.now + rng.random() * 0.008, loops.call)
    timeline.run(seconds)
    loops.completed, before = 0, [each.busy_seconds for each in processes]
    timeline.run(seconds)
    busy = [(each.busy_seconds - earlier) / seconds for each, earlier in zip(processes, before, strict=True)]
    capacity, loops.is_running = Capacity(loops.completed / seconds, max(busy), sum(busy) / len(busy)), False
    for process in processes:
        process.line_counter = None
    timeline.run(0.2)
    for shell in shells:
        shell.close()
    if loops.failures:
        raise BenchmarkError(f"{load.name}: {len(loops.failures)} puts have failed: {loops.failures[0]}")
    return capacity
