"""Per-key ordering of the asyncio batches that are too long to be submitted at once.

The client's state machine orders operations as they are submitted. A long batch is sent in chunks, and the operations
of the later chunks are *deferred*. If a later call uses one of their keys, the deferred operations on that key are
submitted first.
"""

from collections.abc import Callable, Iterable, Sequence

from kvbus.client.api.operation import Operation
from kvbus.client.api.requests import transaction_keys
from kvbus.client.api.turn import Turn
from kvbus.client.failures import Unreachable
from kvbus.core.transaction import TXN


class CallOrder:
    """Passes operations to the state machine's ``submit`` in the order of the calls on each key.

    Attributes:
        submit: Submits a new operation, and returns whether a frame is full. While no long batch is in progress, this
            attribute is the state machine's own ``submit``, so that ordering adds no overhead.
    """

    def __init__(self, submit: Callable[[Operation], bool]) -> None:
        self.submit = self._to_machine = submit
        # The deferred operations of each keyspace and key form a linked list, from the last one to the first.
        self._last_deferred: dict[tuple[str, bytes | None], Operation] = {}
        self._deferred: dict[Operation, Operation | None] = {}

    def defer(self, operations: Sequence[Operation]) -> None:
        """Fix the order of ``operations`` without submitting them.

        The caller must later pass each operation to ``submit_deferred`` or ``withdraw``.
        """
        for operation in operations:
            key_id = operation.params.keyspace, operation.key
            self._deferred[operation] = self._last_deferred.get(key_id)
            self._last_deferred[key_id] = operation
        self.submit = self._submit_in_order

    def submit_deferred(self, operation: Operation | None) -> bool:
        """Submit an operation if it is still deferred, after the earlier deferred operations on its key.

        Return whether a frame is full.
        """
        due: list[Operation] = []
        while operation is not None and operation in self._deferred:
            due.append(operation)
            operation = self._deferred.pop(operation)
        if not due:
            return False
        key_id, is_full = (due[0].params.keyspace, due[0].key), False
        for each in reversed(due):
            if each.outcome is None:
                is_full = self._to_machine(each)
        if self._last_deferred[key_id] is due[0]:
            del self._last_deferred[key_id]
        if not self._deferred:
            self.submit = self._to_machine
        return is_full

    def withdraw(self, operations: Sequence[Operation], reason: str) -> None:
        """Fail those of ``operations`` that are still deferred."""
        for operation in operations:
            if operation in self._deferred:
                operation.settle(Unreachable(reason))
                self.submit_deferred(operation)

    def close(self) -> None:
        self.withdraw(list(self._deferred), "the client was closed before the request was sent")

    def _submit_in_order(self, operation: Operation) -> bool:
        if operation.params.is_ordered:
            for key in _keys_of(operation):
                self.submit_deferred(self._last_deferred.get((operation.params.keyspace, key)))
        return self._to_machine(operation)


def _keys_of(operation: Operation) -> Iterable[bytes | None]:
    if isinstance(operation, Turn):
        return operation.keys
    return transaction_keys(operation.params) if operation.kind == TXN else (operation.key,)
