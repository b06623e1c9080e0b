"""The workload of a real client with ``retry_writes``, which loses some replies in addition to the plan's faults."""

from collections import defaultdict
from random import Random

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.client.replies import GetReply, PutReply
from kvbus.errors import ClientError
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.workloads.script import Runner, Script, ScriptOperation

_COUNTER, _REGISTER = b"retried-counter", b"retried-register"
_DEADLINE_MS = 4000
_LOST_SHARE = 0.1
_WRITERS = 2
_WRITES_PER_SECOND, _READS_PER_SECOND = 4.0, 8.0


class RetriedWrites:
    """Checks that no write takes effect twice, and that no write takes effect after it was reported as failed.

    Every put has its own value, so a put that is applied twice shows one value at two revisions. A separate client
    reads the register during the retries.
    """

    def __init__(self, world: World, rng: Random, keyspace: str, end: float) -> None:
        self._timeline, self._rng, self._end = world.timeline, rng, end
        self._params = default_params(keyspace, _DEADLINE_MS)
        self._revisions: defaultdict[bytes, dict[int | None, None]] = defaultdict(dict)
        self._refused: list[bytes] = []
        self._rev = self._puts = self._increments = 0
        self._violations: list[str] = []
        Runner(self._timeline, world.open_shell(routing="topology"), self._read())
        for number in range(_WRITERS):
            shell = world.open_shell(routing="topology", retry_writes=True)
            shell.loses_reply = self._loses_reply
            Runner(self._timeline, shell, self._write())
            if not number:
                Runner(self._timeline, shell, self._increment())

    def verdict(self) -> Verdict:
        """Check the revisions of the register's values, and the numbers that the counter has returned."""
        violations = [
            *self._violations,
            *(f"{value!r} was written at {[*revs]}" for value, revs in self._revisions.items() if len(revs) > 1),
            *(f"{value!r} was refused, but was read" for value in self._refused if value in self._revisions),
        ]
        return verdict_of("retried once", violations, "no write was applied twice", self._puts + self._increments)

    def _loses_reply(self, body: bytes) -> bool:
        is_write = b"revs" in body or b"number" in body or b"current" in body
        return is_write and self._rng.random() < _LOST_SHARE

    def _read(self) -> Script:
        while self._timeline.now < self._end:
            reply = yield requests.get(ScriptOperation, self._params, _REGISTER, {})
            if isinstance(reply, GetReply):
                self._rev = reply.rev or 0
                for value in reply.values:
                    self._revisions[value][reply.rev] = None
            yield self._rng.expovariate(_READS_PER_SECOND)

    def _write(self) -> Script:
        rng, params = self._rng, self._params
        while self._timeline.now < self._end:
            self._puts += 1
            value, draw = b"%d" % self._puts, rng.random()
            if draw < 0.2:
                yield requests.delete(ScriptOperation, params, _REGISTER, None, {})
            else:
                outcome = yield (
                    requests.put(ScriptOperation, params, _REGISTER, value, None, {})
                    if draw < 0.6
                    else requests.cas(ScriptOperation, params, _REGISTER, value, rng.choice((0, self._rev)), {})
                )
                if isinstance(outcome, PutReply):
                    self._revisions[value][outcome.rev] = None
                elif isinstance(outcome, ClientError) and outcome.definite:
                    self._refused.append(value)
            yield rng.expovariate(_WRITES_PER_SECOND)

    def _increment(self) -> Script:
        number = undecided = 0
        while self._timeline.now < self._end:
            self._increments += 1
            outcome = yield requests.incr(ScriptOperation, self._params, _COUNTER, 1, None, {})
            if isinstance(outcome, int):
                if not 1 <= outcome - number <= 1 + undecided:
                    self._violations.append(f"the counter went from {number} to {outcome} with {undecided} undecided")
                number, undecided = outcome, undecided - (outcome - number - 1)
            elif isinstance(outcome, ClientError) and not outcome.definite:
                undecided += 1
            yield self._rng.expovariate(_WRITES_PER_SECOND)
