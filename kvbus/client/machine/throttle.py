"""Adaptive throttling, which keeps a client from spending an overloaded node's time on refusals.

After a refusal that reports a sustained overload, the client sends at most two operations of that keyspace, including
retries, for each one that the nodes accept. The other operations fail without being sent.

Source: Beyer et al., "Site Reliability Engineering", chapter "Handling Overload".
"""

from dataclasses import dataclass
from math import exp

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.machine.hedging import origins_of
from kvbus.client.replies import retry_after_ms
from kvbus.errors import Overloaded

_SENT_PER_ACCEPTED = 2
_ACTIVE_SHARE = 1 / 2
"""Throttling ends after this share of a deadline without a sustained refusal."""
_EXEMPT_KINDS = ("cas", "touch")
"""Locks are renewed with these operations."""


@dataclass(slots=True)
class _Account:
    """The number of operations that the client may send to one keyspace. The credit decays within about a second."""

    credit: float
    retry_after_ms: float
    active_until: float
    decided_at: float
    sent_at: float


class AdaptiveThrottle:
    """The throttle of one client.

    Attributes:
        keyspaces: The keyspaces that are being throttled. While it is empty, the caller can skip all other calls.
    """

    def __init__(self) -> None:
        self.keyspaces: dict[str, _Account] = {}

    def record_overload(self, params: RequestParams, refusal: Overloaded, in_flight: int, now: float) -> None:
        """Record a sustained refusal. The ``in_flight`` operations that were sent before it may all be retried."""
        keyspace, deadline_ms = params.keyspace, params.deadline_ms
        if (account := self.keyspaces.get(keyspace)) is None:
            account = self.keyspaces[keyspace] = _Account(in_flight, retry_after_ms(refusal), now, now, now)
        account.active_until = now + deadline_ms / 1000 * _ACTIVE_SHARE

    def record_accepted(self, keyspace: str, count: int) -> None:
        if (account := self.keyspaces.get(keyspace)) is not None:
            account.credit += count * _SENT_PER_ACCEPTED

    def admit(self, operations: list[Operation], now: float) -> list[Operation]:
        """Return the new operations that may be sent, and fail the others."""
        admitted: list[Operation] = []
        for operation in operations:
            if self.allows(operation, now):
                admitted.append(operation)
            else:
                message = "the cluster is overloaded, so the request was not sent; reduce the rate, or add capacity"
                pause_ms = self.keyspaces[operation.params.keyspace].retry_after_ms
                operation.settle(Overloaded(message, details={"retry_after_ms": pause_ms, "sustained": True}))
        return admitted

    def allows(self, operation: Operation, now: float) -> bool:
        """Return whether to send an operation. All operations at one time get the same answer, as a batch must."""
        account = self.keyspaces.get(operation.params.keyspace)
        if account is None or operation.key is None or origins_of(operation)[0].kind in _EXEMPT_KINDS:
            return True
        if now >= account.active_until:
            del self.keyspaces[operation.params.keyspace]
            return True
        if now > account.decided_at:
            account.credit *= exp(account.decided_at - now)
            account.decided_at = now
            # A client without credit still sends now and then, because it would otherwise never earn any.
            if account.credit > 0 or now >= account.sent_at + account.retry_after_ms / 1000:
                account.sent_at = now
        if account.sent_at != now:
            return False
        account.credit -= 1
        return True
