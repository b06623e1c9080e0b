"""Which operations may be sent: of those on one key, the next goes when the one before has its outcome.

So order holds whatever nodes they go to, and also where one is refused and sent again. Gets of a key go side by side,
as do deletes, increments, and writes that depend on the same revision. Puts that ask for the same travel in one frame.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import Terms
from kvbus.client.machine.batching import FRAME_BYTES, Frame
from kvbus.core.ordering.per_key_order import KeyOrder

_DEADLINE_SHARE = 0.1
"""A frame has one deadline: so much less time than it asked for an operation may get."""


class KeyOrders:
    """All operations that were submitted and have no outcome, by keyspace and key."""

    def __init__(self) -> None:
        self._orders: dict[str, KeyOrder[Operation]] = {}

    def begin(self, operations: Sequence[Operation], now: float) -> list[Operation]:
        """Start the clocks of new operations; return those that may be sent. The others wait here."""
        begun: list[Operation] = []
        known: Terms | None = None
        order, seconds = KeyOrder[Operation](), 0.0
        under_way = order.open
        for operation in operations:
            if operation.terms is not known:
                known = operation.terms
                seconds = known.deadline_ms * 0.001
                order = self._orders.get(known.keyspace) or self._orders.setdefault(known.keyspace, KeyOrder())
                under_way = order.open
            operation.deadline = now + seconds
            key = operation.key
            if key is not None:
                if key not in under_way:
                    under_way[key] = operation.kind
                elif not order.admits(key, operation.kind):
                    order.wait(key, operation)
                    continue
            begun.append(operation)
        return begun

    def ended(self, operations: Sequence[Operation]) -> list[Operation]:
        """Note that operations on one keyspace have their outcomes; return those that may be sent instead."""
        if not operations or operations[0].key is None:
            return []
        order = self._orders[operations[0].terms.keyspace]
        begun: list[Operation] = []
        for key in order.ended(cast("list[bytes]", [operation.key for operation in operations])):
            first = order.begin(key)
            begun.append(first)
            while (following := order.next(key)) is not None and _are_interchangeable(first, following):
                begun.append(order.begin(key))
        return begun

    def fill(self, frame: Frame, batch_keys: int) -> None:
        """Let puts that wait for one of ``frame`` go with it, as far as there is room."""
        first = frame.operations[0]
        order = self._orders.get(first.terms.keyspace)
        if order is None or not order.anything_waits or first.kind != "put" or first.alone:
            return
        latest = first.deadline + first.terms.deadline_ms * (0.001 * _DEADLINE_SHARE)
        for key in [operation.key or b"" for operation in frame.operations]:
            while len(frame.operations) < batch_keys and frame.size_bytes < FRAME_BYTES:
                following = order.next(key)
                if following is None or following.alone or following.deadline > latest:
                    break
                if following.kind != "put" or following.terms != first.terms:
                    break
                frame.add(order.begin(key))

    def take_back(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return those of a frame's operations that may be sent again: of puts on one key only the first."""
        firsts: dict[bytes | None, Operation] = {}
        for operation in operations:
            firsts.setdefault(operation.key, operation)
        if len(firsts) == len(operations) or operations[0].kind == "get":
            return list(operations)
        for operation in reversed(operations):
            if operation.key is not None and firsts[operation.key] is not operation:
                self._orders[operation.terms.keyspace].take_back(operation.key, operation)
        return list(firsts.values())

    def overdue(self, now: float) -> list[Operation]:
        """Forget what still waits at its deadline, and return it."""
        found: list[Operation] = []
        for order in self._orders.values():
            if order.anything_waits:
                late = [(key, operation) for key, operation in order.waiting() if operation.deadline <= now]
                for key, operation in late:
                    order.withdraw(key, operation)
                    found.append(operation)
        return found

    def waiting(self) -> int:
        """Return how many operations wait here."""
        return sum(1 for order in self._orders.values() if order.anything_waits for _ in order.waiting())


def _are_interchangeable(one: Operation, other: Operation) -> bool:
    """Say whether it is all the same which of two operations on a key comes first.

    Of writes that depend on one revision a single one succeeds; many tasks that change a key would else queue up.
    """
    if one.kind != other.kind:
        return False
    return one.kind == "get" or (one.kind in ("delete", "cas") and one.terms == other.terms) or one.kind == "incr"
