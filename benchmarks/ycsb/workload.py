"""YCSB's records and mixes, and the three kinds of callers that run them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import accumulate
from random import Random, choice, choices, random
from time import monotonic
from typing import Generic, Protocol, TypeVar, cast

from benchmarks.harness.measurement import WARMUP_SECONDS, Sample

Record = dict[str, object]
RECORDS: list[Record] = [
    {"n": 0, **{f"field{field}": Random(f"{number} {field}").randbytes(50).hex() for field in range(10)}}
    for number in range(64)
]
"""The records from which updates choose. Each has a counter and ten fields of 100 characters."""
_ZIPF_EXPONENT = 0.99
_THREADS, _TASKS = 16, 64

Result = TypeVar("Result")


class Workload(StrEnum):
    """A updates in half of its calls, and B in 5 %. F reads, modifies and writes in half. The other calls read."""

    A = "a"
    B = "b"
    F = "f"


class Callers(StrEnum):
    """One blocking caller, 16 threads or 64 asyncio tasks. The callers share one client."""

    ONE = "one"
    THREADS = "threads"
    TASKS = "tasks"


@dataclass(frozen=True, slots=True)
class Calls(Generic[Result]):
    """The operations of one client. ``read`` raises if its key is missing, and ``modify`` never loses an update."""

    read: Callable[[str], Result]
    update: Callable[[str, Record], Result]
    modify: Callable[[str], Result]


class Store(Protocol):
    """A store with three members."""

    name: str

    def missing(self) -> str | None:
        """Return a message that names the missing software and how to install it, or None."""
        ...

    def start(self, keys: list[str]) -> Calls[object]:
        """Start the members, write each key once, and return the calls of a blocking client."""
        ...

    def async_calls(self) -> AbstractAsyncContextManager[Calls[Awaitable[object]]]:
        """Open an asyncio client."""
        ...


def modified(record: Record) -> Record:
    """Return the record with its counter incremented."""
    return {**record, "n": cast("int", record["n"]) + 1}


class Keys:
    """Keys with a Zipfian distribution, in which the hottest of 20,000 gets a tenth of the calls."""

    def __init__(self, count: int) -> None:
        self.names = [f"user{number}" for number in range(count)]
        Random(1).shuffle(self.names)
        self._weights = list(accumulate(rank**-_ZIPF_EXPONENT for rank in range(1, count + 1)))

    def draw(self) -> str:
        return choices(self.names, cum_weights=self._weights)[0]


class Round:
    """One measurement of a workload. Calls start for ``seconds`` after a warm-up, and the last ones count too."""

    def __init__(self, workload: Workload, keys: Keys, seconds: float) -> None:
        self._workload, self._keys, self._seconds = workload, keys, seconds
        self._begin = self._end = self._last_reply_at = 0.0
        self._latencies_us: list[float] = []
        self._errors: list[str] = []

    def run(self, store: Store, blocking: Calls[object], callers: Callers) -> Sample:
        """Run the workload. ``blocking`` has the calls that ``store.start`` has returned."""
        if callers is Callers.TASKS:
            asyncio.run(self._run_tasks(store))
        else:
            self._start_clock()
            with ThreadPoolExecutor(_THREADS) as pool:
                list(pool.map(self._run_thread, [blocking] * (_THREADS if callers is Callers.THREADS else 1)))
        seconds = max(self._last_reply_at, self._end) - self._begin
        return Sample.of(self._latencies_us, seconds, len(self._errors), "".join(self._errors[-1:]))

    def _run_thread(self, calls: Calls[object]) -> None:
        for call in self._draw_calls(calls):
            started_at = monotonic()
            try:
                call()
                self._record(started_at)
            except Exception as error:
                self._errors.append(repr(error))

    async def _run_tasks(self, store: Store) -> None:
        async with store.async_calls() as calls:
            # Some clients open a connection for each task, which can outlast the warm-up.
            await asyncio.gather(*(calls.read(self._keys.draw()) for _ in range(_TASKS)))
            self._start_clock()
            await asyncio.gather(*(self._run_task(calls) for _ in range(_TASKS)))

    async def _run_task(self, calls: Calls[Awaitable[object]]) -> None:
        for call in self._draw_calls(calls):
            started_at = monotonic()
            try:
                await call()
                self._record(started_at)
            except Exception as error:
                self._errors.append(repr(error))

    def _draw_calls(self, calls: Calls[Result]) -> Iterator[Callable[[], Result]]:
        write_share = 0.05 if self._workload is Workload.B else 0.5
        while monotonic() < self._end:
            key = self._keys.draw()
            if random() >= write_share:
                yield partial(calls.read, key)
            elif self._workload is Workload.F:
                yield partial(calls.modify, key)
            else:
                yield partial(calls.update, key, choice(RECORDS))

    def _start_clock(self) -> None:
        self._begin = monotonic() + WARMUP_SECONDS
        self._end = self._begin + self._seconds

    def _record(self, started_at: float) -> None:
        if (now := monotonic()) >= self._begin:
            self._last_reply_at = now
            self._latencies_us.append((now - started_at) * 1e6)
