"""Backpressure, which keeps the writes for a slow peer from piling up in the memory of the sender or the peer."""

from collections import defaultdict, deque

from kvbus.core.types import NodeIndex, NodeMask

_MARK_BYTES = 1 << 20


class _Backlog:
    """The bytes of writes that were sent to one peer, and that it has acknowledged, since its link came up."""

    __slots__ = ("acked_bytes", "marks", "sent_bytes")

    def __init__(self) -> None:
        self.sent_bytes = self.acked_bytes = 0
        # About once per MiB, a mark records a batch id and the bytes sent up to that batch.
        self.marks: deque[tuple[int, int]] = deque()


class Backpressure:
    """Tracks the peers whose backlog has exceeded ``waiting_bytes``, until it has fallen to half of that limit."""

    def __init__(self, waiting_bytes: int) -> None:
        self._waiting_bytes = waiting_bytes
        # A smaller backlog gets no mark, so it counts as unacknowledged until it has grown.
        self._negligible_bytes = waiting_bytes >> 10
        self._backlogs: defaultdict[int, _Backlog] = defaultdict(_Backlog)
        self._backpressured: NodeMask = 0

    def wrote(self, peer: NodeIndex, size: int, batch: int) -> None:
        """Add the ``size`` bytes of ``batch`` to the backlog of ``peer``, whether or not a response is awaited."""
        backlog = self._backlogs[peer]
        backlog.sent_bytes = total = backlog.sent_bytes + size
        if total - backlog.acked_bytes < self._negligible_bytes:
            return
        if not backlog.marks or total - backlog.marks[-1][1] >= _MARK_BYTES:
            backlog.marks.append((batch, total))
        if total - backlog.acked_bytes > self._waiting_bytes:
            self._backpressured |= 1 << peer

    def _shorten_backlog(self, peer: NodeIndex, batch: int) -> None:
        backlog = self._backlogs[peer]
        marks = backlog.marks
        while marks and marks[0][0] <= batch:
            backlog.acked_bytes = marks.popleft()[1]
        if self._backpressured and backlog.sent_bytes - backlog.acked_bytes <= self._waiting_bytes // 2:
            self._backpressured &= ~(1 << peer)

    def _clear_backlog(self, peer: NodeIndex) -> None:
        self._backlogs.pop(peer, None)
        self._backpressured &= ~(1 << peer)
