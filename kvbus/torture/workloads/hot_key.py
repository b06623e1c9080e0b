"""The workload of clients that queue puts and gets on one CP key, so that puts answer many of the gets."""

from random import Random

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.client.replies import GetReply, Outcome, PutReply
from kvbus.errors import ClientError
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.workloads.script import Runner, Script, ScriptOperation

_KEY = b"hot-key"
_DEADLINE_MS = 4000
_CLIENTS, _TASKS, _CALLS_PER_BURST = 2, 3, 4
_BURSTS_PER_SECOND = 2.0
_GAP_SECONDS, _REPLY_DELAY_SECONDS = 0.01, 0.04
"""One client's replies are slow, so that the other overwrites its puts while they are still in flight."""


class _TaskOperation(ScriptOperation):
    """An operation whose ``caller`` is one of several tasks that share a client."""

    __slots__ = ("caller",)


class HotKey:
    """Checks that each get returns the latest value, at its revision, in the order of its task's calls.

    Every put has its own value. The verdict counts the gets that were answered without a request.
    """

    def __init__(self, world: World, rng: Random, keyspace: str, end: float) -> None:
        self._timeline, self._rng, self._end = world.timeline, rng, end
        self._params = default_params(keyspace, _DEADLINE_MS)
        self._shells = [world.open_shell(routing="topology") for _ in range(_CLIENTS)]
        self._shells[0].reply_delay_seconds = _REPLY_DELAY_SECONDS
        self._revisions: dict[bytes, int] = {}
        self._refused: list[bytes] = []
        self._latest_rev = self._calls = 0
        self._violations: list[str] = []
        Runner(self._timeline, self._shells[0], self._run())

    def verdict(self) -> Verdict:
        """Report the violations, which include each value that was read although its put was refused."""
        violations = [
            *self._violations,
            *(f"{each!r} was refused" for each in self._refused if each in self._revisions),
        ]
        answered = sum(shell.machine.gets_from_puts for shell in self._shells)
        return verdict_of("hot key", violations, f"puts answered {answered} gets correctly", answered)

    def _run(self) -> Script:
        while self._timeline.now < self._end:
            for _ in range(_CLIENTS * _CALLS_PER_BURST):
                self._issue(self._rng.randrange(_CLIENTS))
                yield self._rng.uniform(0.0, _GAP_SECONDS)
            yield self._rng.expovariate(_BURSTS_PER_SECOND)

    def _issue(self, client: int) -> None:
        self._calls += 1
        shell = self._shells[client]
        number, known_rev = self._calls, self._latest_rev
        task = b"%d.%d" % (client, number % _TASKS)
        value = b"%b/%d" % (task, number) if self._rng.random() < 0.5 else None
        operation = (
            requests.get(_TaskOperation, self._params, _KEY, {})
            if value is None
            else requests.put(_TaskOperation, self._params, _KEY, value, None, {})
        )

        def check(outcome: Outcome) -> None:
            if isinstance(outcome, PutReply) and value is not None:
                self._observe(value, outcome.rev or 0, known_rev)
            elif isinstance(outcome, GetReply):
                self._observe(outcome.value or b"", outcome.rev or 0, known_rev)
                writer, _, later = (outcome.value or b"").partition(b"/")
                if writer == task and int(later) > number:
                    self._violations.append(f"call {number} read {outcome.value!r}, which its task put later")
            elif isinstance(outcome, ClientError) and outcome.definite and value is not None:
                self._refused.append(value)

        operation.resume, operation.caller = check, task
        shell.submit(operation)

    def _observe(self, value: bytes, rev: int, known_rev: int) -> None:
        """Check a reply. ``known_rev`` is the highest revision that any call had returned when this call began."""
        if rev < known_rev:
            self._violations.append(f"{value!r} at revision {rev} was returned after revision {known_rev}")
        if self._revisions.setdefault(value, rev) != rev:
            self._violations.append(f"{value!r} was returned at the revisions {self._revisions[value]} and {rev}")
        self._latest_rev = max(self._latest_rev, rev)
