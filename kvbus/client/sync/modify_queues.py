"""Per-key queues that serialize ``modify`` calls."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

Call = TypeVar("Call")


class KeyQueues(Generic[Call]):
    """FIFO queues of active calls, by keyspace and key. Only the first call in each queue may run."""

    def __init__(self) -> None:
        self._queues: dict[tuple[str, bytes], deque[Call]] = {}

    def join(self, key_id: tuple[str, bytes], call: Call) -> bool:
        """Append a call and return whether it may run immediately."""
        queue = self._queues.get(key_id)
        if queue is None:
            self._queues[key_id] = deque([call])
            return True
        queue.append(call)
        return False

    def leave(self, key_id: tuple[str, bytes], call: Call) -> Call | None:
        """Remove a call from any position in its queue, if present. Return the call that this unblocks, if any."""
        queue = self._queues.get(key_id)
        if queue is None or call not in queue:
            return None
        had_turn = queue[0] is call
        queue.remove(call)
        if not queue:
            del self._queues[key_id]
            return None
        return queue[0] if had_turn else None
