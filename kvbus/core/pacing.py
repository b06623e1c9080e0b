"""Adaptive throttling of background work, such as rebalancing, rebuilds and Merkle tree construction.

Background work runs in *slices* of about a millisecond. The pauses between slices depend on the client load. Both the
slices and the load are estimated with fixed costs, so the result is deterministic and needs no clock.
"""

from __future__ import annotations

SLICE_SECONDS = 0.001
"""The estimated CPU time of one slice."""
REMOVED_KEYS_PER_SLICE = 20
"""The number of keys that a node can read from its tables, purge and commit in one slice."""
_BATCH_SECONDS, _OPERATION_SECONDS = 0.0002, 0.00001
"""The estimated CPU time of a batch of client operations, and of each operation in it."""
_OPERATION_BYTES = 128
"""The typical size of one operation in a peer frame."""
_WINDOW_SECONDS = 0.25
"""The interval over which the client load is averaged."""
_SPARE_SHARE = 1 / 3
"""Background work uses this fraction of the CPU time that clients leave unused."""
_MIN_SHARE = 1 / 8
"""The share of a core that background work gets under any load, so that it always finishes."""
_TIMER_SLACK_SECONDS = 0.001
"""Timers fire late. A slice that starts up to this much late does not delay the following slices."""


class Pacer:
    """Divides one node's time between clients and background work. All modes of the node share it.

    Args:
        max_share: The largest share of a core that background work may use.
    """

    __slots__ = ("_client_seconds", "_free_at", "_load", "_max_share", "_window_start")

    def __init__(self, max_share: float = 1.0) -> None:
        self._max_share = max_share
        # The CPU time spent on clients in the current window, and the share of a core spent on them in the previous
        # window.
        self._client_seconds = self._load = 0.0
        self._window_start = self._free_at = 0.0

    @property
    def has_clients(self) -> bool:
        """Whether this node has recently worked for clients."""
        return bool(self._client_seconds or self._load)

    @property
    def is_capped(self) -> bool:
        """Whether the configuration limits background work to less than a whole core."""
        return self._max_share < 1

    def record_operations(self, count: int) -> None:
        """Record a batch of ``count`` client operations."""
        self._client_seconds += _BATCH_SECONDS + count * _OPERATION_SECONDS

    def record_frame(self, frame: bytes) -> None:
        """Record a frame that a peer has sent on behalf of its clients."""
        self._client_seconds += _BATCH_SECONDS + len(frame) * (_OPERATION_SECONDS / _OPERATION_BYTES)

    def charge(self, now: float, slices: int = 1) -> float:
        """Record background work that began at ``now``, and return the time at which the caller may continue."""
        if (elapsed := now - self._window_start) >= _WINDOW_SECONDS:
            self._load, self._client_seconds, self._window_start = self._client_seconds / elapsed, 0.0, now
        share = max(_MIN_SHARE, (1 - self._load) * _SPARE_SHARE) if self.has_clients else 1.0
        pause = slices * SLICE_SECONDS / min(share, self._max_share)
        self._free_at = max(self._free_at, now - _TIMER_SLACK_SECONDS) + pause
        return self._free_at
