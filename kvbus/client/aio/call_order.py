"""Per-key ordering of the asyncio calls that do not submit all of their operations at once.

The client's state machine orders operations as they are submitted. Two kinds of calls submit some of their operations
later, when the caller may already have made further calls:

- A call with several steps, such as ``modify``, takes a *turn*, which is exclusive use of its key within this client.
  Later operations on the key are *held* until the turn ends.
- A long batch is sent in chunks, and the operations of the later chunks are *deferred*. If a later call uses one of
  their keys, the deferred operations on that key are submitted first.

A transaction that waits for a turn on one key is queued on all its keys, so later operations on these keys wait too. A
*key id* is a keyspace and a key.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvbus.client.api.operation import Operation
from kvbus.client.api.requests import transaction_keys
from kvbus.client.failures import Unreachable
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.machine.timeouts import queue_timeout, unreachable
from kvbus.client.replies import Outcome
from kvbus.core.transaction import TXN

KeyId = tuple[str, bytes]
_DEADLINE_STEPS = 100
"""An operation's waiting time is rounded down to a multiple of its timeout divided by this number.

Only requests with equal timeouts can share a frame, so exact remaining times would prevent batching.
"""


class _Wait(NamedTuple):
    since: float
    timeout: asyncio.TimerHandle


class CallOrder:
    """Passes operations to the state machine in the order of the calls on each key.

    Attributes:
        submit: Submits a new operation, and returns whether a frame is full. While no turn or long batch is in
            progress, this attribute is the state machine's own ``submit``, so that ordering adds no overhead.
    """

    def __init__(self, machine: ClientMachine, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._links = machine.links
        self._to_machine: Callable[[Operation], bool] = machine.submit
        self.submit: Callable[[Operation], bool] = self._to_machine
        # The first item of each queue is the future of the current turn, or a transaction waiting for another key.
        self._queues: dict[KeyId, deque[asyncio.Future[None] | Operation]] = {}
        machine.held_keys = self._queues
        self._held: dict[Operation, _Wait] = {}
        # The deferred operations of each key form a linked list, from the last one to the first.
        self._last_deferred: dict[KeyId, Operation] = {}
        self._deferred: dict[Operation, Operation | None] = {}

    def join(self, key_id: KeyId, granted: asyncio.Future[None]) -> bool:
        """Queue a turn, and return whether it starts immediately. Otherwise ``granted`` completes when it starts."""
        self.submit_deferred(self._last_deferred.get(key_id))
        queue = self._queues.setdefault(key_id, deque())
        queue.append(granted)
        self._select_submit()
        return len(queue) == 1

    def leave(self, key_id: KeyId, granted: asyncio.Future[None]) -> None:
        """End or abandon a turn. Start the operations and the next turn if nothing else blocks them."""
        self._remove(granted, [key_id])

    def defer(self, operations: Sequence[Operation]) -> None:
        """Fix the order of ``operations`` without submitting them.

        The caller must later pass each operation to ``submit_deferred`` or ``withdraw``.
        """
        for operation in operations:
            key_id = _key_id_of(operation)
            self._deferred[operation] = self._last_deferred.get(key_id)
            self._last_deferred[key_id] = operation
        self._select_submit()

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
        key_id, is_full = _key_id_of(due[0]), False
        for each in reversed(due):
            if each.outcome is None:
                is_full = self._submit_or_hold([key_id], each)
        if self._last_deferred[key_id] is due[0]:
            del self._last_deferred[key_id]
            self._select_submit()
        return is_full

    def withdraw(self, operations: Sequence[Operation], reason: str) -> None:
        """Fail those of ``operations`` that are still deferred."""
        for operation in operations:
            if operation in self._deferred:
                operation.settle(Unreachable(reason))
                self.submit_deferred(operation)

    def close(self) -> None:
        """Fail all deferred and held operations."""
        reason = "the client was closed before the request was sent"
        self.withdraw(list(self._deferred), reason)
        # Fail the newest operation first. Failing an older one would submit the operations that wait behind it.
        for operation in reversed(list(self._held)):
            self._fail_held(operation, Unreachable(reason))

    def _select_submit(self) -> None:
        self.submit = self._submit_in_order if self._queues or self._deferred else self._to_machine

    def _submit_in_order(self, operation: Operation) -> bool:
        if operation.key is None or not operation.params.is_ordered:
            return self._to_machine(operation)
        key_ids = _key_ids_of(operation)
        for key_id in key_ids:
            self.submit_deferred(self._last_deferred.get(key_id))
        return self._submit_or_hold(key_ids, operation)

    def _submit_or_hold(self, key_ids: Sequence[KeyId], operation: Operation) -> bool:
        if self._queues.keys().isdisjoint(key_ids):
            return self._to_machine(operation)
        for key_id in key_ids:
            self._queues.setdefault(key_id, deque()).append(operation)
        seconds = operation.params.deadline_ms / 1000
        timeout = asyncio.get_running_loop().call_later(seconds, self._expire_held, operation)
        self._held[operation] = _Wait(self._clock(), timeout)
        return False

    def _remove(self, item: asyncio.Future[None] | Operation, key_ids: Sequence[KeyId]) -> None:
        """Remove a turn or a held operation from its queues, and start the items that are no longer blocked."""
        # The keys whose queue has a new first item.
        advanced = {key_id: None for key_id in key_ids if self._queues[key_id][0] is item}
        for key_id in key_ids:
            self._queues[key_id].remove(item)
        while advanced:
            key_id, _ = advanced.popitem()
            queue = self._queues[key_id]
            if not queue:
                del self._queues[key_id]
            elif not isinstance(first := queue[0], Operation):
                first.set_result(None)
            else:
                needed = _key_ids_of(first)
                if all(self._queues[each][0] is first for each in needed):
                    for each in needed:
                        self._queues[each].popleft()
                        advanced[each] = None
                    self._release(first)
        self._select_submit()

    def _release(self, operation: Operation) -> None:
        """Submit a held operation with the remainder of its deadline."""
        since, timeout = self._held.pop(operation)
        timeout.cancel()
        deadline_ms = operation.params.deadline_ms
        step_ms = max(1, deadline_ms // _DEADLINE_STEPS)
        waited_ms = int((self._clock() - since) * 1000) // step_ms * step_ms
        operation.params = operation.params._replace(deadline_ms=max(1, deadline_ms - waited_ms))
        self._to_machine(operation)

    def _expire_held(self, operation: Operation) -> None:
        self._fail_held(operation, queue_timeout() if self._links.any_up else unreachable(self._links))

    def _fail_held(self, operation: Operation, error: Outcome) -> None:
        self._held.pop(operation).timeout.cancel()
        self._remove(operation, _key_ids_of(operation))
        operation.settle(error)


def _key_ids_of(operation: Operation) -> list[KeyId]:
    if operation.kind == TXN:
        return [(operation.params.keyspace, key) for key in transaction_keys(operation.params)]
    return [_key_id_of(operation)]


def _key_id_of(operation: Operation) -> KeyId:
    return operation.params.keyspace, operation.key or b""
