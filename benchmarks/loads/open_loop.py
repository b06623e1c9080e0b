"""An open-loop load at a fixed average rate, which runs while a benchmark changes the cluster."""

import asyncio
import gc
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from random import expovariate
from time import monotonic

from benchmarks.harness.measurement import Sample
from kvbus import AsyncClient, ClientError

RATE = 200
Request = Callable[[AsyncClient], Awaitable[str]]
"""Sends one request and returns its kind, such as ``get``."""


class WrongResult(Exception):
    """A request has succeeded with a result that the workload does not allow."""


@dataclass(slots=True)
class Measurement:
    """The latencies by kind of request, counted from the time when each was due, and the failures by cause."""

    latencies_us: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list[float]))
    failures: Counter[str] = field(default_factory=Counter[str])
    seconds: float = 0.0

    def all_latencies_us(self) -> list[float]:
        """Return the latencies of all requests, including the failed ones."""
        return [each for latencies in self.latencies_us.values() for each in latencies]

    def __str__(self) -> str:
        samples = {kind: Sample.of(latencies, self.seconds) for kind, latencies in sorted(self.latencies_us.items())}
        parts = [
            f"{kind} p50 {each.p50_us / 1000:.1f} p99 {each.p99_us / 1000:.1f} ms" for kind, each in samples.items()
        ]
        return ", ".join([f"{self.seconds:.0f} s", *parts, f"{self.failures.total()} failed"])


def under_load(
    addresses: Sequence[str], request: Request, work: Callable[[], object], rate: float = RATE
) -> Measurement:
    """Start requests at random times, without waiting for earlier ones, until ``work`` has returned."""
    measurement = Measurement()

    async def measure(client: AsyncClient, due: float) -> None:
        try:
            kind = await request(client)
        except (ClientError, WrongResult) as error:
            kind = "failure"
            measurement.failures[f"{type(error).__name__}: {error}"] += 1
        measurement.latencies_us[kind].append((monotonic() - due) * 1e6)

    async def generate(is_over: Callable[[], bool]) -> None:
        async with AsyncClient(addresses) as client, asyncio.TaskGroup() as tasks:
            due = monotonic()
            while not is_over():
                tasks.create_task(measure(client, due))
                due += expovariate(rate)
                await asyncio.sleep(due - monotonic())

    # Garbage collection pauses in this process would be measured as cluster latency.
    gc.freeze()
    started_at = monotonic()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(work)
        asyncio.run(generate(done.done))
        done.result()
    measurement.seconds = monotonic() - started_at
    return measurement
