"""The workload of overload runs: batches of puts, puts with a TTL, gets and deletes.

Every put uses a new key, and each key is recorded as a set with one element. Keys with a TTL are not in the history,
because the set checker would report them as lost.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import cast

from kvbus.client.api import requests
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.replies import GetReply, PutReply
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ClientError
from kvbus.sim.client import ClientShell
from kvbus.sim.timeline import Timeline
from kvbus.testing.history import Kind, Outcome
from kvbus.testing.recorder import Recorder
from kvbus.torture.checks.overload import DEADLINE_MS, Sample
from kvbus.torture.workloads.script import Runner, Script, ScriptOperation
from kvbus.torture.workloads.sets import elements_of

_TTL_MS = 500
_LARGE_VALUE = bytes(10_000)
_RETRY_SECONDS = 0.1
_PARAMS = RequestParams(DEFAULT_KEYSPACE, DEADLINE_MS, NO_OPTIONS)


@dataclass(slots=True)
class Measurements:
    """The results of a group of clients. ``dead_at`` has the time by which each key has expired or been deleted."""

    samples: list[Sample] = field(default_factory=list[Sample])
    dead_at: dict[bytes, float] = field(default_factory=dict[bytes, float])


@dataclass(kw_only=True, slots=True)
class SessionClient:
    """A client that sends its operations in batches of ``batch_keys``."""

    number: int
    batch_keys: int
    shell: ClientShell
    rng: Random
    timeline: Timeline
    recorder: Recorder
    measurements: Measurements
    _key_count: int = 0
    _live_keys: list[bytes] = field(default_factory=list[bytes])
    _contexts: dict[bytes, bytes | None] = field(default_factory=dict[bytes, bytes | None])

    def offer(self, seconds: float, rate: float, batch: Callable[[], Script] | None = None) -> None:
        """Start an open loop, which sends about ``rate`` operations per second without waiting for replies.

        ``batch`` returns the script of one batch. By default, the batches are of random kinds.
        """
        end = self.timeline.now + seconds
        Runner(self.timeline, self.shell, self._open_loop(end, rate, batch or self._random_batch))

    def saturate(self, seconds: float, operations: int, batch: Callable[[], Script] | None = None) -> None:
        """Start a closed loop, which keeps about ``operations`` in flight. See :meth:`offer` for ``batch``."""
        end = self.timeline.now + seconds
        for _ in range(max(1, operations // self.batch_keys)):
            Runner(self.timeline, self.shell, self._closed_loop(end, batch or self._random_batch))

    def puts(self, count: int, value: bytes = b"v") -> Script:
        """Put ``count`` new keys, which the history omits."""
        keys = self._new_keys(count)
        return self._measure([requests.put(ScriptOperation, _PARAMS, key, value, None, {}) for key in keys])

    def large_puts(self) -> Script:
        """Put one batch of large values."""
        return self.puts(self.batch_keys, _LARGE_VALUE)

    def get(self) -> Script:
        """Get a key that nobody writes."""
        return self._measure([requests.get(ScriptOperation, _PARAMS, b"absent", {})])

    def scan(self) -> Script:
        """Read the first page of the keyspace."""
        return self._measure([ScriptOperation("scan", _PARAMS, None)])

    def _open_loop(self, end: float, rate: float, batch: Callable[[], Script]) -> Script:
        while True:
            yield self.rng.uniform(0.0, 2 * self.batch_keys / rate)
            if self.timeline.now >= end:
                return
            yield batch()

    def _closed_loop(self, end: float, batch: Callable[[], Script]) -> Script:
        while self.timeline.now < end:
            # Without a pause, the client would merge the batches whose replies arrive together.
            yield self.rng.uniform(0.0, 0.001)
            yield from batch()
            if self.measurements.samples[-1].outcome != "ok":
                yield _RETRY_SECONDS

    def _measure(self, operations: list[Operation]) -> Script:
        start = self.timeline.now
        replies = cast("list[object]", (yield operations))
        self.measurements.samples += [Sample(start, self.timeline.now, _outcome_of(reply)) for reply in replies]

    def _new_keys(self, count: int) -> list[bytes]:
        self._key_count += count
        return [b"session/%d/%d" % (self.number, index) for index in range(self._key_count - count, self._key_count)]

    def _random_batch(self) -> Script:
        draw, count, live = self.rng.random(), self.batch_keys, self._live_keys
        if draw < 0.15 and len(live) >= count:
            keys, self._live_keys = live[:count], live[count:]
            deletes: list[Operation] = [
                requests.delete(ScriptOperation, _PARAMS, key, self._contexts.pop(key), {}) for key in keys
            ]
            return self._run("remove", keys, deletes)
        if draw < 0.3 and len(live) >= count:
            keys = live[-count:]
            return self._run("read", keys, [requests.get(ScriptOperation, _PARAMS, key, {}) for key in keys])
        keys = self._new_keys(count)
        options = {"ttl_ms": _TTL_MS} if draw >= 0.5 else {}
        puts: list[Operation] = [requests.put(ScriptOperation, _PARAMS, key, key, None, options) for key in keys]
        return self._run(None if options else "add", keys, puts)

    def _run(self, op: Kind | None, keys: list[bytes], operations: list[Operation]) -> Script:
        """Run and record one batch. ``op`` is None for puts with a TTL."""
        start, recorder, dead_at = self.timeline.now, self.recorder, self.measurements.dead_at
        numbers = [
            recorder.begin(start, self.number, op, key.decode(), element=None if op == "read" else key.decode())
            for key in keys
            if op is not None
        ]
        replies = cast("list[GetReply | PutReply | ClientError]", (yield operations))
        end = self.timeline.now
        for index, (key, reply) in enumerate(zip(keys, replies, strict=True)):
            outcome = _outcome_of(reply)
            if isinstance(reply, ClientError):
                if op is not None:
                    recorder.end(numbers[index], end, outcome, error=reply.code)
            elif op is None:
                dead_at[key] = end + _TTL_MS / 1000
            else:
                found = elements_of(reply.values) if isinstance(reply, GetReply) else None
                recorder.end(numbers[index], end, "ok", found=found, degraded=reply.degraded)
                if op == "remove":
                    dead_at[key] = end
                elif op == "add":
                    self._live_keys.append(key)
                    self._contexts[key] = reply.ctx if reply.rev is None else None
            self.measurements.samples.append(Sample(start, end, outcome))


def _outcome_of(reply: object) -> Outcome:
    if not isinstance(reply, ClientError):
        return "ok"
    return "failed" if reply.definite else "unknown"
