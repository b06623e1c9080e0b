"""Hedged requests for ``retry_writes``: a request that gets no reply is sent again, and the first success counts.

A client cannot distinguish a lost reply from a busy node. If the first copy timed out after a second, a call that needs
three seconds would fail, although its deadline allows five. Every copy therefore has the call's whole deadline and
stays in flight. The copies of a write have the same id, so at most one of them takes effect.

Source: Dean and Barroso, "The Tail at Scale".
"""

from collections.abc import Sequence
from math import inf

from kvbus.client.api.failover import SHORTEST_ATTEMPT_SECONDS, TEMPORARY
from kvbus.client.api.operation import Operation
from kvbus.client.machine.retries import MAX_TRIES
from kvbus.client.machine.timeouts import unknown_outcome
from kvbus.client.overload import is_sustained
from kvbus.client.replies import Outcome
from kvbus.core.operations import WRITES
from kvbus.errors import BadRequest, ClientError, NoQuorum

_PAUSE_SECONDS = 0.1
"""How long the earlier copies may still take after the latest one has failed."""


class Request(Operation):
    """A request that a call needs. A copy is due after ``patience_seconds`` without a reply, which may be infinite."""

    __slots__ = ("patience_seconds",)

    patience_seconds: float


class Attempt(Operation):
    """One copy of a request. It joins ``settled`` when it ends, because the client may be in the middle of a step."""

    __slots__ = ("_settled", "hedge")

    def __init__(self, hedge: Hedge, settled: list[Attempt]) -> None:
        request = hedge.request
        super().__init__(request.kind, request.params, request.key, request.value, request.ctx)
        self.alone, self.deadline, self.hedge, self._settled = request.alone, request.deadline, hedge, settled

    def settle(self, outcome: Outcome) -> None:
        self.outcome = outcome
        self._settled.append(self)


class Hedge:
    """The copies of one request, which is sent for the caller's operations ``origins``.

    Attributes:
        latest: The copy whose silence leads to another one.
        patience_seconds: How long that copy may be silent. It doubles, because the cluster may be merely slow.
        due_at: The time of the next step after the latest copy has failed while earlier ones are in flight.
    """

    __slots__ = ("_in_flight", "_is_refused", "_unknown", "due_at", "latest", "origins", "patience_seconds", "request")

    def __init__(self, request: Request, origins: Sequence[Operation]) -> None:
        self.request, self.origins = request, origins
        self.latest: Attempt | None = None
        self.patience_seconds, self.due_at = request.patience_seconds, inf
        self._in_flight, self._is_refused = 0, False
        self._unknown: ClientError | None = None

    def copy(self, settled: list[Attempt]) -> Attempt:
        """Return a new copy. The client's retry policy no longer repeats the previous one."""
        if self.latest is not None and self.latest.outcome is None:
            self.latest.tries = MAX_TRIES
            self.patience_seconds *= 2
        self.latest, self.due_at = Attempt(self, settled), inf
        self._in_flight += 1
        return self.latest

    def has_time(self, now: float) -> bool:
        """Return whether another copy could still get a reply."""
        return now + SHORTEST_ATTEMPT_SECONDS < self.request.deadline

    def record(self, attempt: Attempt, now: float) -> Outcome | None:
        """Record the outcome of a copy. Return the outcome of the request, or None while other copies may succeed.

        A write is refused only if all its copies were.
        """
        self._in_flight -= 1
        if not isinstance(error := attempt.outcome, ClientError):
            return error
        if isinstance(error, NoQuorum) and error.details.get("field") == "once" and self.patience_seconds < inf:
            # The leader's time is disputed. That can last, and the write may succeed without an id.
            error = BadRequest(error.message)
        is_final = error.definite and not isinstance(error, TEMPORARY)
        if self.request.kind not in WRITES:
            if is_final:
                return error
        elif not error.definite:
            self._unknown = self._unknown or error
        if not self._in_flight:
            return self._unknown or error
        if attempt is self.latest and not is_sustained(error):
            self.due_at, self._is_refused = now + _PAUSE_SECONDS, is_final
        return None

    def timeout(self) -> Outcome | None:
        """Return the outcome at ``due_at`` if the latest copy was refused for good, so that another cannot help."""
        if not self._is_refused:
            return None
        return self._unknown or unknown_outcome("an earlier attempt has not been answered", "deadline")


def origins_of(operation: Operation) -> Sequence[Operation]:
    """Return the caller's operations for which ``operation`` is sent."""
    return operation.hedge.origins if isinstance(operation, Attempt) else (operation,)
