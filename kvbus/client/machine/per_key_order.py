"""Per-key ordering of a client's operations.

An operation is sent only when the previous operation on its key has completed. The order therefore holds even if the
operations go to different nodes or one of them is retried.

There are two exceptions. Consecutive operations of the same kind may be in flight together if their order does not
matter: gets, deletes, increments, and writes that expect the same revision. Consecutive puts with the same options are
sent in one frame (one request message), which also answers the gets between them (see :mod:`.queued_gets`).

A transaction joins the queues of all its keys at once, and is sent when it is at the front of every queue. It shares
a key that it only checks, so the fenced transactions of one lock run in parallel (see :mod:`.caller_order`). A
lock's renewal joins no queue.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.api.requests import checked_keys, transaction_keys
from kvbus.client.machine.batching import DEADLINE_SHARE, Frame
from kvbus.client.machine.caller_order import SHORT_SERIES, CallerOrder
from kvbus.client.machine.queued_gets import can_answer
from kvbus.client.machine.timeouts import is_past_halfway
from kvbus.core.operations import OPERATIONS
from kvbus.core.ordering.per_key_order import KeyOrder
from kvbus.core.transaction import TXN

_OVERLAP = {name: spec.overlap for name, spec in OPERATIONS.items()}
_UNUSED_ORDER = KeyOrder[Operation]()


class KeyOrders:
    """All submitted operations that have not completed, by keyspace and key.

    Attributes:
        renewals: The new renewals of locks, which the caller removes and sends ahead of all other operations.
    """

    def __init__(self) -> None:
        self.renewals: list[Operation] = []
        self._orders: dict[str, KeyOrder[Operation]] = {}
        # The keys of each transaction, and those among them that it only checks.
        self._keys: dict[Operation, tuple[list[bytes], Container[bytes]]] = {}
        # The keys for which each waiting transaction is still queued.
        self._awaited: dict[Operation, dict[bytes, None]] = {}
        self._callers = CallerOrder()

    def begin(self, operations: Sequence[Operation], now: float) -> list[Operation]:
        """Set the deadlines of new operations and return those that may be sent. The others are queued."""
        ready: list[Operation] = []
        params: RequestParams | None = None
        order, seconds = _UNUSED_ORDER, 0.0
        in_flight = order.open
        for operation in operations:
            if operation.params is not params:
                params = operation.params
                seconds = params.deadline_ms * 0.001
                order = self._orders.get(params.keyspace) or self._orders.setdefault(params.keyspace, KeyOrder())
                in_flight = order.open
                # Each renewal and each transaction has its own ``params`` object, so it always reaches these checks.
                if not params.is_ordered:
                    operation.deadline = now + seconds
                    self.renewals.append(operation)
                    continue
                if operation.kind == TXN:
                    operation.deadline = now + seconds
                    keys, checked = self._keys[operation] = transaction_keys(params), checked_keys(params)
                    _, awaited = order.reserve(keys, operation, checked)
                    if has_lines := checked and operation.caller is not None:
                        ready += self._callers.add_transaction(operation, checked)
                    if awaited:
                        self._awaited[operation] = awaited
                    else:
                        ready += self._callers.admit(operation) if has_lines else (operation,)
                    continue
            operation.deadline = now + seconds
            key = operation.key
            if key is not None:
                if key not in in_flight:
                    in_flight[key] = operation.kind
                else:
                    if self._callers.lines and operation.kind == "get":
                        self._callers.add_get(operation)
                    if order.try_start(key, operation.kind):
                        ready += self._callers.admit(operation)
                    else:
                        order.wait(key, operation)
                    continue
            ready.append(operation)
        return ready

    def ended(self, operations: Sequence[Operation]) -> list[Operation]:
        """Record that operations in one keyspace have completed, and return the operations that this unblocks."""
        if not operations or (key := (operation := operations[0]).key) is None or not operation.params.is_ordered:
            return []
        order = self._orders[operation.params.keyspace]
        ready: list[Operation] = []
        if operation.kind == TXN:
            keys, checked = self._keys.pop(operation)
            if checked and operation.caller is not None:
                ready += self._callers.ended(operation)
            if unreserved := self._awaited.pop(operation, None):
                keys = [key for key in keys if key not in unreserved]
            freed = order.finish_transaction(keys, checked) if checked else order.finish(keys)
        elif len(operations) == 1:
            freed = order.finish((key,))
        else:
            freed = order.finish(cast("list[bytes]", [operation.key for operation in operations]))
        for key in freed:
            self._begin_next(order, key, ready)
        return ready

    def _begin_next(self, order: KeyOrder[Operation], key: bytes, ready: list[Operation]) -> None:
        """Take the operations that can start from the queue of ``key``, and append those that need no other key."""
        last: Operation | None = None
        while (following := order.next(key)) is not None and (
            (last is not None and _are_interchangeable(last, following)) or order.admits_next(key)
        ):
            last = order.begin(key)
            if last.kind == TXN:
                del self._awaited[last][key]
                if self._awaited[last]:
                    continue
                del self._awaited[last]
            ready += self._callers.admit(last)

    def add_queued_puts(self, frame: Frame, batch_keys: int, *, takes_gets: bool) -> None:
        """Add to a frame of puts the queued puts that directly follow its own on the same keys, until it is full.

        If ``takes_gets``, the frame also takes the gets that its puts can answer. If the puts have an unknown outcome,
        such a get fails when a later put of its own caller is among them. That put therefore stays behind, unless the
        queue is too long to afford a round trip for each put.
        """
        first = frame.operations[0]
        order = self._orders[first.params.keyspace]
        if not order.has_waiting or first.alone or not first.params.is_ordered:
            return
        latest = first.deadline + first.params.deadline_ms * (0.001 * DEADLINE_SHARE)
        for put in [each for each in frame.operations if order.next(each.key or b"") is not None]:
            key, last = put.key or b"", put
            readers: set[object] = set()
            is_short = len(order.queue(key)) <= SHORT_SERIES
            while (following := order.next(key)) is not None and not following.alone and following.deadline <= latest:
                if following.kind == "get":
                    if not (takes_gets and following.deadline >= first.deadline and can_answer(last, following)):
                        break
                    frame.gets = frame.gets or {}
                    frame.gets.setdefault(last, []).append(order.begin(key))
                    readers.add(following.caller or following)
                elif is_short and following.caller in readers:
                    break
                elif following.kind == "put" and following.params == first.params and frame.has_room(batch_keys):
                    frame.add(last := order.begin(key))
                else:
                    break

    def queue_behind(self, operation: Operation) -> Sequence[Operation]:
        """Return the operations that wait for ``operation`` on its key."""
        return self._orders[operation.params.keyspace].queue(operation.key or b"")

    def requeue(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations of a frame that may be resent now.

        If the frame has several operations on a key that it writes, only the first is returned. The others go back into
        the key's queue.
        """
        firsts: dict[bytes | None, Operation] = {}
        for operation in operations:
            firsts.setdefault(operation.key, operation)
        if len(firsts) == len(operations) or all(operation.kind in ("get", "incr") for operation in operations):
            return list(operations)
        for operation in reversed(operations):
            if operation.key is not None and firsts[operation.key] is not operation:
                self._orders[operation.params.keyspace].requeue(operation.key, operation)
        return list(firsts.values())

    def overdue(self, now: float) -> list[Operation]:
        """Remove and return the queued operations whose deadline has passed.

        Pass each transaction among them to :meth:`ended`, which releases the keys that it has reserved.
        """
        overdue = {each: None for each in self._callers.held if each.deadline <= now}
        for operation in overdue:
            del self._callers.held[operation]
            if operation.kind == "get":
                # This unblocks nothing, because the transaction that has held the get still shares the key.
                self._orders[operation.params.keyspace].finish((operation.key or b"",))
        for order in self._orders.values():
            if order.has_waiting:
                late = [(key, operation) for key, operation in order.waiting() if operation.deadline <= now]
                for key, operation in late:
                    order.withdraw(key, operation)
                    overdue[operation] = None
        return list(overdue)

    def shed_behind(self, operation: Operation, now: float) -> list[Operation]:
        """Remove and return the next operations on the keys of ``operation`` that have used half of their deadline.

        The transactions among them must be passed to :meth:`ended`, as those of :meth:`overdue` must.
        """
        if operation.key is None or not operation.params.is_ordered:
            return []
        order, shed = self._orders[operation.params.keyspace], list[Operation]()
        for key in transaction_keys(operation.params) if operation.kind == TXN else (operation.key,):
            while (following := order.next(key)) is not None and is_past_halfway(following, now):
                for awaited in self._awaited.get(following, (key,)):
                    order.withdraw(awaited, following)
                shed.append(following)
        return shed

    def waiting(self) -> int:
        """Return the number of queued operations."""
        queued = sum(1 for order in self._orders.values() if order.has_waiting for _ in order.waiting())
        return queued + len(self._callers.held)


def _are_interchangeable(one: Operation, other: Operation) -> bool:
    """Return whether two operations on the same key may take effect in either order.

    Sending such operations together avoids a long queue when many tasks update one key.
    """
    if one.kind != other.kind:
        return False
    overlap = _OVERLAP.get(one.kind)
    if overlap == "equal_action":
        # The last field of an update is its action, together with the members or fields.
        (*options, (action, _)), (*other_options, (other_action, _)) = one.params.options, other.params.options
        return action == other_action != "fields" and options == other_options
    return overlap == "always" or (overlap == "equal_options" and one.params == other.params)
