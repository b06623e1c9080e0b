"""The state machine of a client with ``retry_writes``. It turns each operation into a series of attempts.

The attempts are ordinary operations of the base class, which never resends a write itself. The caller's operations have
their own per-key order, so that no operation overtakes an earlier one between two attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from kvbus.client.api.operation import Operation
from kvbus.client.api.procedures import Pause
from kvbus.client.failures import Unreachable
from kvbus.client.machine.per_key_order import KeyOrders
from kvbus.client.machine.repeatable import RepeatedCall, Steps
from kvbus.client.machine.state_machine import ClientMachine, Send
from kvbus.client.machine.timeouts import closed_in_flight, queue_timeout, unreachable
from kvbus.client.replies import GetReply, Outcome, PutReply
from kvbus.core.operations import KIND_OF
from kvbus.core.transaction import TXN

_RECHECK_SECONDS = 60.0
"""After this time without a reply that shows a keyspace's mode, the keyspace may have been switched to CP."""


class Attempt(Operation):
    """One request on behalf of the caller's operation ``origin``. Its outcome puts ``origin`` into ``resumable``."""

    __slots__ = ("_resumable", "origin")

    def __init__(
        self, request: Operation, origin: Operation, resumable: list[tuple[Operation, Outcome | None]]
    ) -> None:
        super().__init__(request.kind, request.params, request.key, request.value, request.ctx)
        self.alone, self.origin, self._resumable = request.alone, origin, resumable

    def settle(self, outcome: Outcome) -> None:
        """Queue the outcome, because the base class may be in the middle of a step."""
        self._resumable.append((self.origin, outcome))


def origin_of(operation: Operation) -> Operation:
    """Return the caller's operation for which ``operation`` is sent."""
    return operation.origin if isinstance(operation, Attempt) else operation


class RetryingMachine(ClientMachine):
    """A client that repeats the operations of CP keyspaces until their outcome is known.

    ``random_bytes`` generates the ids of writes. The other arguments are those of the base class.
    """

    def __init__(self, addresses: Sequence[str], *, random_bytes: Callable[[int], bytes], **settings: Any) -> None:
        super().__init__(addresses, **settings)
        self._random_bytes = random_bytes
        self._time = 0.0
        self._call_orders = KeyOrders()
        self._new_calls: list[Operation] = []
        # Each running call has an attempt in the base class, or is in ``_resumable`` or ``_paused_until``.
        self._running: dict[Operation, tuple[RepeatedCall, Steps]] = {}
        self._resumable: list[tuple[Operation, Outcome | None]] = []
        self._paused_until: dict[Operation, float] = {}
        # The keyspaces whose operations are sent only once, and the time until which this is trusted.
        self._ap_until: dict[str, float] = {}

    def submit(self, operation: Operation) -> bool:
        """Queue an operation for the next flush."""
        if operation.kind not in KIND_OF:
            return super().submit(operation)
        self._new_calls.append(operation)
        return False

    @property
    def busy(self) -> bool:
        """Whether any operation or watch is pending."""
        return bool(self._running or self._new_calls) or super().busy

    @property
    def sendable(self) -> bool:
        """Whether a flush would send something or complete an operation."""
        return bool(self._resumable or self._new_calls) or super().sendable

    def flush(self, now: float) -> list[Send]:
        """Start the attempts that are due, and return the frames to send."""
        self._advance_calls(now)
        return super().flush(now)

    def sweep(self, now: float) -> None:
        """End the pauses that are over, and fail the operations whose deadline has passed."""
        super().sweep(now)
        self._time = now
        for operation in [each for each, until in self._paused_until.items() if until <= now]:
            del self._paused_until[operation]
            self._resumable.append((operation, None))
        overdue = self._call_orders.overdue(now)
        for operation in overdue:
            operation.settle(queue_timeout() if self.links.any_up else unreachable(self.links))
        for operation in overdue:
            if operation.kind == TXN:
                self._start_calls(self._call_orders.ended([operation]))
        self._advance_calls(now)

    def close(self) -> None:
        """Fail all pending operations. Those that have started fail with an unknown outcome."""
        super().close()
        for operation in self._running:
            operation.settle(closed_in_flight())
        for operation in (*self._new_calls, *self._call_orders.overdue(inf)):
            operation.settle(Unreachable("the client was closed before the request was sent"))
        for pending in (self._new_calls, self._running, self._resumable, self._paused_until):
            pending.clear()

    def _advance_calls(self, now: float) -> None:
        self._time = now
        if self._new_calls:
            operations, self._new_calls = self._new_calls, []
            self._start_calls(self._call_orders.begin(operations, now))
        # The list grows during the loop whenever a call that ends unblocks others.
        for operation, outcome in self._resumable:
            self._resume(operation, outcome)
        self._resumable.clear()

    def _start_calls(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            call = RepeatedCall(operation, lambda: self._time, self._random_bytes)
            is_ap = self._time < self._ap_until.get(operation.params.keyspace, -inf)
            self._running[operation] = call, call.send_once() if is_ap else call.send_until_decided()
            self._resumable.append((operation, None))

    def _resume(self, operation: Operation, outcome: Outcome | None) -> None:
        call, steps = self._running[operation]
        try:
            step = steps.send(outcome)
        except StopIteration as end:
            del self._running[operation]
            self._learn_mode(operation.params.keyspace, call, end.value)
            operation.settle(end.value)
            self._start_calls(self._call_orders.ended([operation]))
            return
        if isinstance(step, Pause):
            self._paused_until[operation] = self._time + step.seconds
        else:
            super().submit(Attempt(step, operation, self._resumable))

    def _learn_mode(self, keyspace: str, call: RepeatedCall, outcome: Outcome) -> None:
        if isinstance(outcome, PutReply | GetReply) and outcome.rev is not None:
            self._ap_until.pop(keyspace, None)
        elif isinstance(outcome, PutReply | GetReply) or call.has_found_ap:
            self._ap_until[keyspace] = self._time + _RECHECK_SECONDS


def new_machine(addresses: Sequence[str], new_id: Callable[[int], bytes] | None, **settings: Any) -> ClientMachine:
    """Return a client's state machine. It retries writes if ``new_id`` is given, which returns random bytes."""
    if new_id is None:
        return ClientMachine(addresses, **settings)
    return RetryingMachine(addresses, random_bytes=new_id, **settings)
