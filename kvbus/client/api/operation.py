"""A client operation, from its submission to its outcome."""

from collections.abc import Callable

from kvbus.client.api.options import RequestParams
from kvbus.client.replies import Outcome
from kvbus.wire.typed_fields import WireValue


class Operation:
    """A request and, once it has completed, its ``outcome``. Clients subclass it to be notified of the outcome.

    Attributes:
        deadline: The state machine's time at which the operation times out. It is 0 before the first flush.
        tries: The number of rejections that counted towards the retry limit.
        due: The earliest time for the next retry. It is set at the first rejection.
        alone: Whether the operation must be sent outside of a batch.
        caller: The task, pipeline or turn that has issued the operation. It is None if the caller is blocked until the
            operation completes, and therefore cannot issue another one meanwhile.
    """

    __slots__ = (
        "alone",
        "ctx",
        "deadline",
        "due",
        "key",
        "kind",
        "outcome",
        "params",
        "tries",
        "value",
    )

    due: float
    caller: object = None

    def __init__(
        self,
        kind: str,
        params: RequestParams,
        key: bytes | None,
        value: WireValue | None = None,
        ctx: bytes | None = None,
    ) -> None:
        self.kind = kind
        self.params = params
        self.key = key
        self.value = value
        self.ctx = ctx
        self.deadline = 0.0
        self.tries = 0
        self.alone = False
        self.outcome: Outcome | None = None

    def settle(self, outcome: Outcome) -> None:
        """Complete the operation with ``outcome``. This method is called exactly once."""
        self.outcome = outcome


class OwnRequest(Operation):
    """A request without a key that the client sends for itself at the time ``now``. It stores no outcome."""

    __slots__ = ("_on_outcome",)

    def __init__(self, kind: str, params: RequestParams, now: float, on_outcome: Callable[[Outcome], object]) -> None:
        super().__init__(kind, params, None)
        self.deadline, self._on_outcome = now + params.deadline_ms / 1000, on_outcome

    def settle(self, outcome: Outcome) -> None:
        self._on_outcome(outcome)
