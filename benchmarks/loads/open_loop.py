"""An open-loop load of gets and puts at a fixed average rate, which runs while a benchmark changes the cluster."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from hashlib import shake_128
from random import Random
from statistics import quantiles
from time import monotonic, sleep

from benchmarks.harness.machine import cpu_seconds
from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from kvbus import AsyncClient, Client, ClientError
from kvbus.local.temporary import TemporaryCluster

RATE = 200
_PUT_SHARE = 0.1
_BATCH_KEYS = 2000
_QUIET_SECONDS, _QUIET_SHARE = 12.0, 0.02


def key_of(number: int) -> bytes:
    return b"key-%012d" % number


def value_of(number: int, generation: int) -> bytes:
    """Return the incompressible value of a key in the given generation."""
    return shake_128(b"%d %d" % (number, generation)).digest(VALUE_BYTES)


def write_all(client: Client, keys: int, generation: int = 0) -> None:
    """Write each key once."""
    for first in range(0, keys, _BATCH_KEYS):
        client.put_many({key_of(at): value_of(at, generation) for at in range(first, min(first + _BATCH_KEYS, keys))})


def wait_for(description: str, condition: Callable[[], bool], timeout_seconds: float = 1200.0) -> float:
    """Poll ``condition`` once per second until it is true, and return the elapsed seconds.

    Raises:
        BenchmarkError: The wait timed out.
    """
    started_at = monotonic()
    while not condition():
        if monotonic() > started_at + timeout_seconds:
            raise BenchmarkError(f"timed out waiting for {description}")
        sleep(1)
    return monotonic() - started_at


def wait_until_quiet(cluster: TemporaryCluster) -> None:
    """Wait until the nodes have finished the background work that follows writes."""
    pids = [node.pid for node in cluster.nodes.values() if node.pid is not None]

    def is_quiet() -> bool:
        before = cpu_seconds(pids) or 0.0
        sleep(_QUIET_SECONDS)
        return (cpu_seconds(pids) or 0.0) - before < _QUIET_SECONDS * _QUIET_SHARE * len(pids)

    wait_for("idle nodes", is_quiet)


@dataclass(slots=True)
class Latencies:
    """Operation latencies in ms, and the number of operations that failed or found no value."""

    gets: list[float] = field(default_factory=list[float])
    puts: list[float] = field(default_factory=list[float])
    failed: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        gets, puts = quantiles(self.gets, n=100), quantiles(self.puts, n=100)
        return (
            f"{self.seconds:.0f} s, gets p50 {gets[49]:.1f} p99 {gets[98]:.1f} ms, "
            f"puts p50 {puts[49]:.1f} p99 {puts[98]:.1f} ms, {self.failed} failed"
        )


def under_load(addresses: Sequence[str], keys: int, work: Callable[[], object], generation: int = 0) -> Latencies:
    """Run ``work`` while a client accesses random keys. A tenth of the operations are puts."""
    # Garbage collection pauses in this process would be measured as cluster latency.
    gc.freeze()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(work)
        times = asyncio.run(_generate_load(addresses, keys, generation, done.done))
        done.result()
    return times


async def _generate_load(
    addresses: Sequence[str], keys: int, generation: int, is_over: Callable[[], bool]
) -> Latencies:
    times, random = Latencies(), Random()

    async def one(client: AsyncClient) -> None:
        number, is_put, sent_at = random.randrange(keys), random.random() < _PUT_SHARE, monotonic()
        try:
            if is_put:
                await client.put(key_of(number), value_of(number, generation))
            elif not (await client.get(key_of(number))).values:
                times.failed += 1
        except ClientError:
            times.failed += 1
        (times.puts if is_put else times.gets).append((monotonic() - sent_at) * 1000)

    async with AsyncClient(list(addresses)) as client, asyncio.TaskGroup() as tasks:
        await client.get(key_of(0))
        due = started_at = monotonic()
        while not is_over():
            tasks.create_task(one(client))
            due += random.expovariate(RATE)
            await asyncio.sleep(due - monotonic())
    times.seconds = monotonic() - started_at
    return times
