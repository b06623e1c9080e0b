"""The workloads of the endurance benchmark. Each keeps a constant amount of live data while it writes new keys."""

import asyncio
import os
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import choice
from time import monotonic
from typing import NamedTuple
from uuid import uuid4

from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from kvbus import AsyncClient, ClientError
from kvbus.errors import KvbusError

MODES = ("ap", "cp")
KEYSPACES: Mapping[str, Mapping[str, object]] = {
    **{f"{mode}-sessions": {"mode": mode} for mode in MODES},
    **{f"{mode}-queue": {"mode": mode, "placement": "one"} for mode in MODES},
    **{f"{mode}-typed": {"mode": mode, "typed": True} for mode in MODES},
    "cp-locks": {"mode": "cp"},
}
SESSION_TTL_MS = 60_000
_CP_SESSION_SHARE = 0.2
"""The rate of CP sessions, as a share of the rate of AP sessions."""
_SESSION_BATCHES_PER_SECOND = 25
_SETS, _SET_MEMBERS = 5, 50
_COUNTERS = _LOCKS = 10
_MAX_IN_FLIGHT_SECONDS, _MAX_LATE_SECONDS = 10, 1.0
"""A workload skips a turn if the calls of this many seconds are in flight, or if the turn is this late.

The load generator then offers less than its target, but it builds up no backlog of its own.
"""
_WATCH_SECONDS = 30.0


class DegradedMiss(BenchmarkError):
    """A read missed a session, and the read or the write was degraded. An AP keyspace permits this."""


class LostSession(BenchmarkError):
    """A read missed a session, although the read and the write both reached their quorums."""


class _Session(NamedTuple):
    """A session that was written. It does not expire before the monotonic time ``expires_at``."""

    key: bytes
    is_degraded: bool
    expires_at: float


@dataclass(slots=True)
class Interval:
    """The results since the last sample: new sessions and call latencies by mode, and failures by cause.

    ``offered`` counts the AP sessions that were sent. ``refused`` counts the failures that were definite.
    """

    offered: int = 0
    refused: int = 0
    sessions: Counter[str] = field(default_factory=Counter[str])
    latencies_ms: dict[str, list[float]] = field(default_factory=lambda: {mode: [] for mode in MODES})
    failures: Counter[str] = field(default_factory=Counter[str])


class Load:
    """All workloads, with ``rate`` new AP sessions per second. The caller may change ``rate`` at any time."""

    def __init__(self, client: AsyncClient, addresses: Sequence[str], rate: float, ttl_ms: int) -> None:
        self._client = client
        self._addresses = list(addresses)
        self.rate = rate
        self._ttl_ms = ttl_ms
        self._is_stopped = False
        self._recent_sessions = {mode: deque[_Session](maxlen=_SESSION_BATCHES_PER_SECOND) for mode in MODES}
        self._members = {mode: deque[int]() for mode in MODES}
        self._interval = Interval()

    def take_interval(self) -> Interval:
        """Return the results since the last call."""
        interval, self._interval = self._interval, Interval()
        return interval

    def stop(self) -> None:
        """Start no further calls."""
        self._is_stopped = True

    async def run(self) -> None:
        """Run the workloads until :meth:`stop` is called and the last call has finished."""
        calls_per_second = {
            self._create_sessions: _SESSION_BATCHES_PER_SECOND,
            self._read_session: 20,
            self._enqueue: 20,
            self._dequeue: 2,
            self._increment: 10,
            self._change_set: 5,
            self._visit: 1,
        }
        async with asyncio.TaskGroup() as tasks:
            for call, rate in calls_per_second.items():
                for mode in MODES:
                    tasks.create_task(self._repeat(call, mode, rate))
            tasks.create_task(self._repeat(self._lock, "cp", 5))

    async def _repeat(self, call: Callable[[str, int], Awaitable[None]], mode: str, rate: int) -> None:
        """Start ``call`` at a fixed rate, without waiting for the earlier calls."""
        in_flight: set[asyncio.Task[None]] = set()
        began = monotonic()
        async with asyncio.TaskGroup() as tasks:
            for turn in count():
                due = began + turn / rate
                await asyncio.sleep(due - monotonic())
                if self._is_stopped:
                    return
                if len(in_flight) < rate * _MAX_IN_FLIGHT_SECONDS and monotonic() - due < _MAX_LATE_SECONDS:
                    task = tasks.create_task(self._measure(partial(call, mode, turn), call.__name__, mode))
                    in_flight.add(task)
                    task.add_done_callback(in_flight.discard)

    async def _measure(self, call: Callable[[], Awaitable[None]], name: str, mode: str) -> None:
        began = monotonic()
        try:
            await call()
        except (KvbusError, BenchmarkError, TimeoutError) as error:
            self._interval.refused += isinstance(error, ClientError) and error.definite
            self._interval.failures[f"{mode} {name.strip('_')}: {type(error).__name__}"] += 1
        self._interval.latencies_ms[mode].append((monotonic() - began) * 1000)

    async def _create_sessions(self, mode: str, turn: int) -> None:
        share = self.rate * (1 if mode == "ap" else _CP_SESSION_SHARE) / _SESSION_BATCHES_PER_SECOND
        size = int((turn + 1) * share) - int(turn * share)
        if sessions := {b"session/" + os.urandom(12).hex().encode(): os.urandom(VALUE_BYTES) for _ in range(size)}:
            expires_at = monotonic() + self._ttl_ms / 1000
            self._interval.offered += size if mode == "ap" else 0
            replies = await self._client.put_many(
                sessions, raise_on_error=False, ttl_ms=self._ttl_ms, keyspace=f"{mode}-sessions"
            )
            self._interval.sessions[mode] += sum(not isinstance(reply, ClientError) for reply in replies)
            if not isinstance(first := replies[0], ClientError):
                self._recent_sessions[mode].append(_Session(next(iter(sessions)), first.degraded, expires_at))
            _raise_worst(replies)

    async def _read_session(self, mode: str, turn: int) -> None:
        if recent := self._recent_sessions[mode]:
            session = choice(recent)
            reply = await self._client.get(session.key, keyspace=f"{mode}-sessions")
            if not reply.values and monotonic() < session.expires_at:
                error = DegradedMiss if session.is_degraded or reply.degraded else LostSession
                raise error(f"the session {session.key!r} is missing")

    async def _enqueue(self, mode: str, turn: int) -> None:
        await self._client.put(b"job/%012d" % turn, os.urandom(VALUE_BYTES), keyspace=f"{mode}-queue")

    async def _dequeue(self, mode: str, turn: int) -> None:
        """Delete the jobs at the head of the queue. The scan has to skip the jobs that were deleted earlier."""
        keyspace = f"{mode}-queue"
        if jobs := [entry.key async for entry in self._client.scan(b"job/", limit=100, keyspace=keyspace)]:
            _raise_worst(await self._client.delete_many(jobs, raise_on_error=False, keyspace=keyspace))

    async def _increment(self, mode: str, turn: int) -> None:
        """Increment a counter. Only CP keyspaces support ids."""
        once = uuid4().hex if mode == "cp" else None
        await self._client.incr(f"counter/{turn % _COUNTERS}", id=once, keyspace=f"{mode}-typed")

    async def _change_set(self, mode: str, turn: int) -> None:
        """Add a new member to one of the sets, and remove the oldest member once the sets are full."""
        members, keyspace = self._members[mode], f"{mode}-typed"
        await self._client.add(f"online/{turn % _SETS}", f"user/{turn}", keyspace=keyspace)
        members.append(turn)
        if len(members) > _SETS * _SET_MEMBERS:
            oldest = members.popleft()
            await self._client.remove(f"online/{oldest % _SETS}", f"user/{oldest}", keyspace=keyspace)

    async def _lock(self, mode: str, turn: int) -> None:
        name = f"lock/{turn % _LOCKS}"
        async with self._client.lock(name, ttl_ms=10_000, timeout_ms=30_000, keyspace="cp-locks") as lock:
            lock.check()

    async def _visit(self, mode: str, turn: int) -> None:
        """Connect a new client, write and watch one key, and disconnect."""
        key = f"visitor/{turn}/"
        async with asyncio.timeout(_WATCH_SECONDS), AsyncClient(self._addresses, keyspace=f"{mode}-sessions") as client:
            await client.put(key, b"here", ttl_ms=SESSION_TTL_MS)
            async for _ in client.watch(key):
                break


def _raise_worst(replies: Sequence[object]) -> None:
    """Raise an error of a batch. A refusal must not hide an operation whose outcome is unknown."""
    if errors := [reply for reply in replies if isinstance(reply, ClientError)]:
        raise min(errors, key=lambda error: error.definite)
