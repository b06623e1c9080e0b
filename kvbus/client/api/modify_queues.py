"""Calls that change the same key one after the other."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

Call = TypeVar("Call")


class KeyQueues(Generic[Call]):
    """The calls under way, by keyspace and key, in the order in which they came: the first has the turn."""

    def __init__(self) -> None:
        self._queues: dict[tuple[str, bytes], deque[Call]] = {}

    def join(self, place: tuple[str, bytes], call: Call) -> bool:
        """Add a call; say whether it has the turn at once."""
        queue = self._queues.get(place)
        if queue is None:
            self._queues[place] = deque([call])
            return True
        queue.append(call)
        return False

    def leave(self, place: tuple[str, bytes], call: Call) -> Call | None:
        """Remove a call, wherever it stands, if it does; return the one that gets the turn by this."""
        queue = self._queues.get(place)
        if queue is None or call not in queue:
            return None
        had_turn = queue[0] is call
        queue.remove(call)
        if not queue:
            del self._queues[place]
            return None
        return queue[0] if had_turn else None
