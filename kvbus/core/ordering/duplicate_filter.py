"""Duplicate detection for requests that a peer forwards.

These requests are not idempotent, so the node remembers a sliding window of each peer's recent batch ids.
"""

from heapq import heappush, heappushpop

from kvbus.core.types import NodeIndex

_WINDOW_BATCHES = 1024
"""The number of later batches from the same peer that may overtake a batch. Over TCP, batches stay in order."""


class _Window:
    """The highest batch ids that one incarnation of a peer has sent, as a set and as a min-heap."""

    __slots__ = ("heap", "ids")

    def __init__(self) -> None:
        self.ids: set[int] = set()
        self.heap: list[int] = []


class ForwardDeduplicator:
    """Accepts each batch id of a peer at most once, in bounded memory.

    A peer's batch ids ascend. The lower ``counter_bits`` of an id are a counter. The upper bits are the peer's
    incarnation, a number that increases at every start.
    """

    def __init__(self, counter_bits: int) -> None:
        self._counter_bits = counter_bits
        # One window for each peer and incarnation. The window of the previous incarnation is kept, because frames from
        # that incarnation may still be in flight.
        self._windows: dict[NodeIndex, dict[int, _Window]] = {}

    def accept(self, peer: NodeIndex, batch: int) -> bool:
        """Record ``batch``, and return False if it is a duplicate or is so old that it could be one."""
        window = self._window(peer, batch >> self._counter_bits)
        is_full = len(window.heap) == _WINDOW_BATCHES
        if batch in window.ids or (is_full and batch < window.heap[0]):
            return False
        window.ids.add(batch)
        if is_full:
            window.ids.remove(heappushpop(window.heap, batch))
        else:
            heappush(window.heap, batch)
        return True

    def _window(self, peer: NodeIndex, incarnation: int) -> _Window:
        windows = self._windows.setdefault(peer, {})
        if incarnation not in windows:
            if len(windows) > 1:
                del windows[next(iter(windows))]
            windows[incarnation] = _Window()
        return windows[incarnation]
