"""The order of one caller's operations on a key that its transactions only check.

Transactions share such a key, so the key's queue does not order them. If one of them waits for another key, its
caller's later transactions would overtake it, and could commit a marker before the data that it announces. They are
therefore *held* until it is sent. A get is held until its caller's earlier transactions on its key have completed.

Each transaction that waits for a key can cost those behind it a round trip, so a long series would miss its deadline.
A transaction is therefore held only while few of its caller's transactions on the shared key are unsent.

A held operation keeps its keys, but it delays no other caller on the shared one. It waits only for earlier operations,
so there is no deadlock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from kvbus.client.api.operation import Operation

SHORT_SERIES = 8
"""The number of waiting operations that can afford a round trip each."""
_Line = tuple[object, str, bytes | None]
"""A caller, a keyspace and a checked key."""
_Queues = dict[_Line, OrderedDict[Operation, None]]


class CallerOrder:
    """The transactions that check keys, and the gets behind them.

    Attributes:
        lines: The lines of each such operation.
        held: The operations that have all their keys, and wait only for their caller's earlier transactions.
    """

    def __init__(self) -> None:
        self.lines: dict[Operation, list[_Line]] = {}
        self.held: dict[Operation, None] = {}
        # Both are in the order of the calls. No queue is empty, and none begins with a get.
        self._unsent: _Queues = {}
        self._incomplete: _Queues = {}

    def add_transaction(self, transaction: Operation, checked: Iterable[bytes]) -> list[Operation]:
        """Record a new transaction and the keys that it only checks. Return those that are no longer held."""
        self.lines[transaction] = [(transaction.caller, transaction.params.keyspace, key) for key in checked]
        unheld: list[Operation] = []
        for line in self.lines[transaction]:
            for queues in (self._unsent, self._incomplete):
                queues.setdefault(line, OrderedDict())[transaction] = None
            if len(self._unsent[line]) == SHORT_SERIES + 1:
                unheld += self._unsent[line]
        return self._release(unheld)

    def add_get(self, get: Operation) -> None:
        """Record a new get if a transaction of its caller checks its key."""
        if queue := self._incomplete.get(line := (get.caller, get.params.keyspace, get.key)):
            self.lines[get], queue[get] = [line], None

    def admit(self, operation: Operation) -> list[Operation]:
        """Take an operation that has all its keys, and return the operations that may now be sent, in order."""
        if operation not in self.lines:
            return [operation]
        self.held[operation] = None
        return [] if operation.kind == "get" else self._release([operation])

    def ended(self, transaction: Operation) -> list[Operation]:
        """Remove a transaction that has completed or has failed unsent. Return the operations that this unblocks."""
        ready = self._release(self._leave(self._unsent, transaction))
        for first in (firsts := self._leave(self._incomplete, transaction)):
            if first.kind == "get":
                firsts += self._leave(self._incomplete, first)
                del self.lines[first]
                if first in self.held:
                    del self.held[first]
                    ready.append(first)
        del self.lines[transaction]
        return ready

    def _release(self, transactions: list[Operation]) -> list[Operation]:
        ready: list[Operation] = []
        for each in transactions:
            if each not in self.held:
                continue
            blocking = [queue for line in self.lines[each] if next(iter(queue := self._unsent[line])) is not each]
            if all(len(queue) > SHORT_SERIES for queue in blocking):
                del self.held[each]
                ready.append(each)
                transactions += self._leave(self._unsent, each)
        return ready

    def _leave(self, queues: _Queues, operation: Operation) -> list[Operation]:
        """Remove an operation from its queues, and return the first operation that remains in each."""
        firsts: list[Operation] = []
        for line in self.lines[operation]:
            if operation in (queue := queues.get(line, OrderedDict())):
                del queue[operation]
                if queue:
                    firsts.append(next(iter(queue)))
                else:
                    del queues[line]
        return firsts
