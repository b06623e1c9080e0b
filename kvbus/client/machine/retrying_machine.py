"""The state machine of a client with ``retry_writes``. It turns each operation into a series of requests.

The copies of a request (see :mod:`.hedging`) are operations of the base class, which never resends a write itself. They
may overlap, so this class keeps the per-key order instead: no operation starts before the previous one has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from math import inf
from typing import Any

from kvbus.client.api.failover import TEMPORARY
from kvbus.client.api.operation import Operation
from kvbus.client.api.procedures import Pause
from kvbus.client.failures import Unreachable
from kvbus.client.machine.batching import Frame
from kvbus.client.machine.hedging import Attempt, Hedge
from kvbus.client.machine.per_key_order import KeyOrders
from kvbus.client.machine.repeatable import RepeatedCall, Steps
from kvbus.client.machine.shared_writes import grouped, transaction_of
from kvbus.client.machine.state_machine import ClientMachine, Send
from kvbus.client.machine.timeouts import closed_in_flight, queue_timeout, unreachable
from kvbus.client.replies import GetReply, Outcome, PutReply, TxnReply, plain_outcome
from kvbus.core.operations import KIND_OF
from kvbus.core.transaction import TXN
from kvbus.errors import ClientError
from kvbus.rejections import rejected_field


class _Unordered(KeyOrders):
    """The order of the base class, which lets every request start at once and keeps the deadline of a copy."""

    def begin(self, operations: Sequence[Operation], now: float) -> list[Operation]:
        for operation in operations:
            operation.deadline = operation.deadline or now + operation.params.deadline_ms / 1000
        return list(operations)

    def ended(self, operations: Sequence[Operation]) -> list[Operation]:
        return []

    def add_queued_puts(self, frame: Frame, batch_keys: int, *, takes_gets: bool) -> None:
        return

    def requeue(self, operations: Sequence[Operation]) -> list[Operation]:
        return list(operations)

    def shed_behind(self, operation: Operation, now: float) -> list[Operation]:
        return []


class _Call:
    """One operation of the caller, or several writes that share a transaction. It is paused if it has no ``hedge``."""

    __slots__ = ("hedge", "origins", "paused_until", "repeated", "steps")

    def __init__(self, origins: Sequence[Operation], repeated: RepeatedCall, steps: Steps) -> None:
        self.origins, self.repeated, self.steps = origins, repeated, steps
        self.hedge: Hedge | None = None
        self.paused_until = inf


class RetryingMachine(ClientMachine):
    """A client that repeats the operations of CP keyspaces until their outcome is known.

    ``random_bytes`` generates the ids of writes. The other arguments are those of the base class.
    """

    def __init__(self, addresses: Sequence[str], *, random_bytes: Callable[[int], bytes], **settings: Any) -> None:
        super().__init__(addresses, **settings)
        self._random_bytes = random_bytes
        self._time = 0.0
        self._key_orders, self._call_orders = _Unordered(), KeyOrders()
        self._new_calls: list[Operation] = []
        # The operations whose turn has come. They wait here until the first handshake has shown the modes.
        self._ready: list[Operation] = []
        # The running calls, by their first operation.
        self._running: dict[Operation, _Call] = {}
        self._settled: list[Attempt] = []
        # The oldest request that each node has not answered, and the time at which it became the oldest.
        self._oldest: dict[str, tuple[int, float]] = {}

    def submit(self, operation: Operation) -> bool:
        """Queue an operation for the next flush."""
        if operation.kind not in KIND_OF:
            operation.deadline = 0.0
            return super().submit(operation)
        self._new_calls.append(operation)
        return False

    @property
    def busy(self) -> bool:
        """Whether any operation or watch is pending."""
        return bool(self._running or self._new_calls or self._ready) or super().busy

    @property
    def sendable(self) -> bool:
        """Whether a flush would send something or complete an operation."""
        return bool(self._settled or self._new_calls or (self._ready and self._modes.is_known)) or super().sendable

    def flush(self, now: float) -> list[Send]:
        """Start the requests that are due, and return the frames to send."""
        self._advance_calls(now)
        return super().flush(now)

    def sweep(self, now: float) -> None:
        """Send the copies that are due, end the pauses that are over, and fail the operations that are overdue."""
        super().sweep(now)
        self._advance_calls(now)
        self._copy_silent_requests(now)
        for call in list(self._running.values()):
            if (hedge := call.hedge) is None:
                if call.paused_until <= now:
                    self._resume(call, None)
            elif hedge.due_at <= now:
                if (outcome := hedge.timeout()) is not None:
                    self._resume(call, outcome)
                elif hedge.has_time(now):
                    super().submit(hedge.copy(self._settled))
        overdue = self._call_orders.overdue(now)
        for operation in overdue:
            operation.settle(queue_timeout() if self.links.any_up else unreachable(self.links))
        for operation in overdue:
            if operation.kind == TXN:
                self._ready += self._call_orders.ended([operation])
        if self._ready and not self._modes.is_known:
            self._expire_unstarted(now)
        self._advance_calls(now)

    def close(self) -> None:
        """Fail all pending operations. Those that have started fail with an unknown outcome."""
        super().close()
        for call in self._running.values():
            for operation in call.origins:
                operation.settle(closed_in_flight())
        for operation in (*self._new_calls, *self._ready, *self._call_orders.overdue(inf)):
            operation.settle(Unreachable("the client was closed before the request was sent"))
        for pending in (self._new_calls, self._ready, self._running, self._settled):
            pending.clear()

    def _expire_unstarted(self, now: float) -> None:
        self._handshakes.check_due(now)
        due = inf if self.links.all_unauthorized else now
        waiting, self._ready = self._ready, []
        for operation in waiting:
            if operation.deadline <= due:
                self._settle((operation,), self._unsent_error(operation, now))
            else:
                self._ready.append(operation)

    def _advance_calls(self, now: float) -> None:
        self._time = now
        if self._new_calls:
            operations, self._new_calls = self._new_calls, []
            self._ready += self._call_orders.begin(operations, now)
        for attempt in self._settled:
            call = self._call_of(attempt.hedge)
            if call is not None and (outcome := attempt.hedge.record(attempt, now)) is not None:
                self._resume(call, outcome)
        self._settled.clear()
        while self._ready and self._modes.is_known:
            operations, self._ready = self._ready, []
            self._waiting += self._modes.refresh(operations[0].params.keyspace, now)
            for origins in grouped(operations, self._modes, self.batch_keys if self._packing else 1):
                self._start_call(origins)

    def _start_call(self, origins: Sequence[Operation]) -> None:
        first = origins[0]
        operation = first if len(origins) == 1 else transaction_of(origins)
        repeated = RepeatedCall(operation, lambda: self._time, self._random_bytes)
        if len(origins) > 1:
            steps = repeated.commit_batch()
        else:
            steps = repeated.send_once() if first.params.keyspace in self._modes.ap else repeated.send_until_decided()
        call = self._running[first] = _Call(origins, repeated, steps)
        self._resume(call, None)

    def _resume(self, call: _Call, outcome: Outcome | None) -> None:
        try:
            step = call.steps.send(outcome)
        except StopIteration as end:
            del self._running[call.origins[0]]
            (self._end_call if len(call.origins) == 1 else self._end_batch)(call, end.value)
            return
        if isinstance(step, Pause):
            call.hedge, call.paused_until = None, self._time + step.seconds
        else:
            call.hedge = Hedge(step, call.origins)
            super().submit(call.hedge.copy(self._settled))

    def _end_call(self, call: _Call, outcome: Outcome) -> None:
        keyspace = call.origins[0].params.keyspace
        if isinstance(outcome, PutReply | GetReply):
            self._modes.record_mode(keyspace, is_ap=outcome.rev is None)
        elif call.repeated.has_found_ap:
            self._modes.record_mode(keyspace, is_ap=True)
        self._settle(call.origins, outcome)

    def _end_batch(self, call: _Call, outcome: Outcome) -> None:
        """Complete the writes of a transaction. If it was refused, each of them may still succeed on its own."""
        first = call.origins[0]
        if isinstance(outcome, TxnReply):
            self._settle(call.origins, plain_outcome(None, outcome.rev or 0))
            return
        assert isinstance(outcome, ClientError), "a transaction has no other outcome"
        if not outcome.definite or isinstance(outcome, TEMPORARY):
            self._settle(call.origins, outcome)
            return
        if rejected_field(outcome) is not None:
            self._modes.stop_batching(first.params.keyspace)
        for operation in call.origins:
            self._start_call((operation,))

    def _settle(self, operations: Sequence[Operation], outcome: Outcome) -> None:
        # Each caller raises its own exception, because a shared one would collect all their tracebacks.
        is_shared_error = len(operations) > 1 and isinstance(outcome, ClientError)
        for operation in operations:
            operation.settle(copy(outcome) if is_shared_error else outcome)
        self._ready += self._call_orders.ended(operations)

    def _copy_silent_requests(self, now: float) -> None:
        """Copy each request that has used up its patience, unless its node is still working through earlier ones."""
        before, self._oldest = self._oldest, {}
        for request_id, request in self._in_flight.items():
            if not isinstance(request.frame.operations[0], Attempt):
                continue
            if (address := request.address) not in self._oldest:
                previous_id, since = before.get(address, (request_id, -inf))
                self._oldest[address] = request_id, since if previous_id == request_id else now
            silent_seconds = now - max(request.sent_at, self._oldest[address][1])
            for each in request.frame.operations:
                if isinstance(each, Attempt) and self._needs_copy(each, silent_seconds):
                    self._suspect_late_node(address, request.sent_at, now)
                    super().submit(each.hedge.copy(self._settled))

    def _needs_copy(self, attempt: Attempt, silent_seconds: float) -> bool:
        hedge = attempt.hedge
        is_late = silent_seconds > hedge.patience_seconds and attempt is hedge.latest
        return is_late and hedge.has_time(self._time) and self._call_of(hedge) is not None

    def _call_of(self, hedge: Hedge) -> _Call | None:
        """Return the call that waits for a request. The other copies outlive the one that has decided it."""
        call = self._running.get(hedge.origins[0])
        return call if call is not None and call.hedge is hedge else None


def new_machine(addresses: Sequence[str], new_id: Callable[[int], bytes] | None, **settings: Any) -> ClientMachine:
    """Return a client's state machine. It retries writes if ``new_id`` is given, which returns random bytes."""
    if new_id is None:
        return ClientMachine(addresses, **settings)
    return RetryingMachine(addresses, random_bytes=new_id, **settings)
