"""YCSB's records and mixes, and the measurement of one round."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from itertools import accumulate
from random import Random, choice, choices, random
from time import monotonic
from typing import Protocol, cast

from benchmarks.harness.measurement import WARMUP_SECONDS, Sample

Record = dict[str, object]
RECORDS: list[Record] = [
    {"n": 0, **{f"field{field}": Random(f"{number} {field}").randbytes(50).hex() for field in range(10)}}
    for number in range(64)
]
"""The records from which updates choose. Each has a counter and ten fields of 100 characters."""
_ZIPF_EXPONENT = 0.99


class Workload(StrEnum):
    """A updates in half of its calls, and B in 5 %. F reads, modifies and writes in half. The other calls read."""

    A = "a"
    B = "b"
    F = "f"


@dataclass(frozen=True, slots=True)
class Calls[Result]:
    """The operations of one client. ``read`` raises if its key is missing, and ``modify`` never loses an update."""

    read: Callable[[str], Result]
    update: Callable[[str, Record], Result]
    modify: Callable[[str], Result]


class Target(Protocol):
    """A running database or keyspace, which holds all keys. Worker processes receive a pickled copy.

    A client that pools its connections has opened one for each of its ``callers`` before the calls are returned. TLS
    handshakes would otherwise outlast the warm-up of a round.
    """

    @property
    def name(self) -> str: ...

    def connect(self, callers: int) -> AbstractContextManager[Calls[object]]:
        """Open a blocking client."""
        ...

    def connect_async(self, callers: int) -> AbstractAsyncContextManager[Calls[Awaitable[object]]]:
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


@dataclass(slots=True)
class Tally:
    """The results of one caller in one round."""

    latencies_us: list[float] = field(default_factory=list[float])
    errors: list[str] = field(default_factory=list[str])
    last_reply_at: float = 0.0


class Round:
    """One measurement of a workload. Calls start for ``seconds`` after a warm-up, and the last ones count too.

    The warm-up begins when the round is created. Processes can share a round, because they share the monotonic clock.
    """

    def __init__(self, workload: Workload, seconds: float) -> None:
        self._workload = workload
        self._begin = monotonic() + WARMUP_SECONDS
        self._end = self._begin + seconds

    def run(self, calls: Calls[object], keys: Keys) -> Tally:
        """Make one call at a time until the round ends."""
        tally = Tally()
        for call in self._draw_calls(calls, keys):
            started_at = monotonic()
            try:
                call()
                self._record(tally, started_at)
            except Exception as error:
                tally.errors.append(repr(error))
        return tally

    async def run_async(self, calls: Calls[Awaitable[object]], keys: Keys) -> Tally:
        """Await one call at a time until the round ends."""
        tally = Tally()
        for call in self._draw_calls(calls, keys):
            started_at = monotonic()
            try:
                await call()
                self._record(tally, started_at)
            except Exception as error:
                tally.errors.append(repr(error))
        return tally

    def sample(self, tallies: Sequence[Tally]) -> Sample:
        """Return the total rate of all callers, and the percentiles of all their calls."""
        seconds = max(self._end, *(tally.last_reply_at for tally in tallies)) - self._begin
        latencies_us = [latency for tally in tallies for latency in tally.latencies_us]
        errors = [error for tally in tallies for error in tally.errors]
        return Sample.of(latencies_us, seconds, len(errors), "".join(errors[-1:]))

    def _draw_calls[Result](self, calls: Calls[Result], keys: Keys) -> Iterator[Callable[[], Result]]:
        write_share = 0.05 if self._workload is Workload.B else 0.5
        while monotonic() < self._end:
            key = keys.draw()
            if random() >= write_share:
                yield partial(calls.read, key)
            elif self._workload is Workload.F:
                yield partial(calls.modify, key)
            else:
                yield partial(calls.update, key, choice(RECORDS))

    def _record(self, tally: Tally, started_at: float) -> None:
        if (now := monotonic()) >= self._begin:
            tally.last_reply_at = now
            tally.latencies_us.append((now - started_at) * 1e6)
