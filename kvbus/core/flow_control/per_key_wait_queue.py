"""The queue of operations that arrived while the same client had an earlier operation in flight on the same key.

A held operation starts when the earlier one is answered. A mode therefore never has to order operations, even while it
waits for a quorum, forwards to another node or looks for a leader. Adjacent operations in a queue start together if
they have the same kind and, for writes, the same options.
Source: PROTOCOL.md, "Request ordering".

A transaction waits as a unit. It joins the queues of all its keys at once, keeps each key that becomes free, and starts
when it has all of them. Every queue is in order of arrival, so transactions cannot deadlock. It shares a key that it
only checks, so the fenced transactions of a lock delay neither each other nor the lock's renewal.
"""

from collections.abc import Sequence
from math import ceil, inf
from typing import cast

from kvbus.core.metrics import LIMITED_SECONDS, Limit, Metrics
from kvbus.core.operations import WRITES
from kvbus.core.ordering.per_key_order import RENEWAL, KeyOrder
from kvbus.core.request import DEADLINE_SHARE, Call, Options, RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.transaction import TXN, TransactionCall
from kvbus.errors import Overloaded

_MAX_CLIENTS = 1024
"""At this number of clients, the entries of clients without operations in flight are evicted."""
_MAX_BATCH_OPERATIONS, _MAX_BATCH_BYTES = 256, 64 << 10
"""The limits for operations that start together on one key, which must fit into one peer frame."""
_EXPIRY_CHECK_SECONDS = 0.01
_WAIT_SHARE = 0.75
"""An operation that has waited for this fraction of its deadline is rejected, because it would time out."""
_DEADLINE_STEPS = 16
"""Waiting time is rounded up to a multiple of the deadline divided by this number.

Operations can be batched only if their remaining deadlines are equal. Rounding gives operations that waited about
equally long the same remaining deadline.
"""
_RETRY_AFTER_MS = 20

Order = KeyOrder[RequestColumns]


class PerKeyWaitQueue:
    """Each client's operations in flight, and the operations that wait for them.

    At most ``max_waiting`` operations may wait. The request decoder reports new operations, and the node reports the
    answered ones.

    Attributes:
        is_active: Whether operations may be waiting or checking keys. Otherwise :meth:`expire` has nothing to do.
    """

    def __init__(self, max_waiting: int, metrics: Metrics) -> None:
        self._max_waiting, self._limited = max_waiting, metrics.limited_requests
        self._orders: dict[tuple[object, str], Order] = {}
        # The arrival time of each waiting operation. Those that arrived after the last step have no time yet.
        self._arrived_at: dict[RequestColumns, float] = {}
        self._new_arrivals: list[RequestColumns] = []
        # The keys for which each waiting transaction is still queued.
        self._awaited: dict[RequestColumns, dict[bytes, None]] = {}
        # The keys that each waiting or running transaction only checks, if it has any.
        self._checked: dict[Call, set[bytes]] = {}
        self._check_at = inf
        self.is_active = False

    def try_start(self, call: Call, keyspace: str, keys: Sequence[bytes]) -> bool:
        """If every operation of ``call`` can start now, mark the call as in flight and return True.

        If the result is False, the caller must pass the operations to :meth:`hold`.
        """
        client = (call.origin[0], keyspace)
        order = self._orders.get(client)
        if order is None:
            if len(self._orders) >= _MAX_CLIENTS:
                self._orders = {name: each for name, each in self._orders.items() if each.open}
            order = self._orders[client] = KeyOrder()
        call.order = order
        in_flight = order.open
        if call.kind == TXN and (checked := cast("TransactionCall", call).transaction.checked_keys()):
            if not in_flight.keys().isdisjoint(keys):
                self._refuse_if_full()
            self._checked[call] = checked
            return False
        if not in_flight or in_flight.keys().isdisjoint(keys):
            if len(keys) == 1:
                in_flight[keys[0]] = call.kind
                call.keys = keys
                return True
            kinds = dict.fromkeys(keys, call.kind)
            call.keys = keys if len(kinds) == len(keys) else list(kinds)
            if in_flight:
                in_flight.update(kinds)
            else:
                order.open = kinds
            return True
        self._refuse_if_full()
        return False

    def _refuse_if_full(self) -> None:
        if len(self._new_arrivals) + len(self._arrived_at) >= self._max_waiting:
            self._limited[Limit.KEY_ORDER] += 1
            raise Overloaded(
                "too many operations are waiting for earlier ones on the same keys; await some before sending more",
                details={"retry_after_ms": _RETRY_AFTER_MS},
            )

    def hold(self, columns: RequestColumns) -> RequestColumns:
        """Queue the operations of one call that must wait, and return those that can start."""
        call = columns.calls[0]
        assert call.order is not None
        self.is_active = True
        if isinstance(call, TransactionCall):
            call.keys, awaited = call.order.reserve(call.transaction.keys, columns, self._checked.get(call, ()))
            if not awaited:
                return columns
            self._awaited[columns] = awaited
            self._new_arrivals.append(columns)
            return columns.select(())
        call.is_divided = True
        indices_by_key: dict[bytes, list[int]] = {}
        for index, key in enumerate(columns.keys):
            indices_by_key.setdefault(key, []).append(index)
        started: list[bytes] = []
        kind = RENEWAL if columns.kind == "touch" and columns.contexts[0] is not None else columns.kind
        for key, indices in indices_by_key.items():
            if call.order.try_start(key, kind):
                started.append(key)
            else:
                part = columns.select(indices)
                call.order.wait(key, part, kind)
                self._new_arrivals.append(part)
        call.keys = started
        return columns.select(sorted(index for key in started for index in indices_by_key[key]))

    def expire(self, now: float, out: Effects) -> None:
        """Reject the operations that have waited too long."""
        if self._new_arrivals:
            self._arrived_at.update(dict.fromkeys(self._new_arrivals, now))
            self._check_at = min(self._check_at, *(_expires_at(part, now) for part in self._new_arrivals))
            self._new_arrivals = []
        if now >= self._check_at:
            for part, arrived_at in list(self._arrived_at.items()):
                if now >= _expires_at(part, arrived_at):
                    part.leave_queue(now)
                    self._reject(part, out)
            earliest = min(
                (_expires_at(part, arrived_at) for part, arrived_at in self._arrived_at.items()), default=inf
            )
            self._check_at = max(earliest, now + _EXPIRY_CHECK_SECONDS)
        if self._arrived_at:
            out.wake(self._check_at)
        self.is_active = self._check_at < inf or bool(self._checked)

    def release(self, answered: Sequence[Call], now: float) -> list[RequestColumns]:
        """Return the operations that can start now that the calls ``answered`` are complete."""
        if not self.is_active:
            for call in answered:
                if call.order is not None:
                    call.order.finish(call.keys)
                    call.order = None
            return []
        batches: dict[tuple[str, str, Options], RequestColumns] = {}
        unbatched: list[RequestColumns] = []
        for call in answered:
            order = call.order
            if order is None:
                continue
            call.order = None
            checked = self._checked.pop(call, None)
            for key in order.finish_transaction(call.keys, checked) if checked else order.finish(call.keys):
                for part in self._begin(order, key, now):
                    if part.options.explain:
                        unbatched.append(part)
                        continue
                    batch_key = (part.kind, part.keyspace, part.options)
                    if batch_key in batches:
                        batches[batch_key].extend(part)
                    else:
                        batches[batch_key] = part
        return [*batches.values(), *unbatched]

    def _begin(self, order: Order, key: bytes, now: float) -> list[RequestColumns]:
        """Start the first waiting operation on ``key`` and the following ones that can run beside it."""
        started: list[RequestColumns] = []
        size = 0
        while (
            (part := order.next(key)) is not None and len(started) < _MAX_BATCH_OPERATIONS and size < _MAX_BATCH_BYTES
        ):
            options = _deduct_wait(part.options, now - self._arrived_at.get(part, now))
            if not ((started and _can_batch(started[-1], part.kind, options)) or order.admits_next(key)):
                break
            order.begin(key)
            part.calls[0].keys = [*part.calls[0].keys, key]
            awaited = self._awaited.get(part)
            if awaited is not None:
                del awaited[key]
                if awaited:
                    continue
                del self._awaited[part]
            self._limited[Limit.KEY_ORDER] += now - self._arrived_at.pop(part, now) >= LIMITED_SECONDS
            part.options = options
            part.leave_queue(now)
            size += sum(map(len, filter(None, part.values)))
            started.append(part)
        return started

    def _reject(self, part: RequestColumns, out: Effects) -> None:
        del self._arrived_at[part]
        self._limited[Limit.KEY_ORDER] += 1
        call = part.calls[0]
        assert call.order is not None
        # The reply releases the keys that a transaction has already reserved.
        for key in self._awaited.pop(part, None) or part.keys[:1]:
            call.order.withdraw(key, part)
        error = Overloaded(
            "the operation waited too long for an earlier one on the same key; it was not applied and can be retried",
            details={"retry_after_ms": _RETRY_AFTER_MS},
        )
        # Every operation must get the error. The last error completes the call, unless the call has other operations
        # pending.
        if [call.refuse(slot, error) for slot in part.slots][-1]:
            out.reply(call)


def _can_batch(started: RequestColumns, kind: str, options: Options) -> bool:
    return kind == started.kind != TXN and (kind not in WRITES or options == started.options)


def _expires_at(part: RequestColumns, arrived_at: float) -> float:
    return arrived_at + part.options.deadline_ms * (_WAIT_SHARE / 1000)


def _deduct_wait(options: Options, seconds: float) -> Options:
    """Subtract the waiting time from the deadline, so that waiting does not postpone the timeout."""
    step_ms = options.deadline_ms / _DEADLINE_STEPS
    left_ms = options.deadline_ms - ceil(seconds * 1000 / DEADLINE_SHARE / step_ms) * step_ms
    return options._replace(deadline_ms=max(1, int(left_ms)))
