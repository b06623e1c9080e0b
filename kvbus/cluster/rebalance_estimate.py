"""An estimate of the time that a node needs to copy its remaining partitions, at its average rate so far."""

from __future__ import annotations

from math import ceil


class RebalanceEstimate:
    """The estimate. ``seconds_left`` is 0 if no partition remains or none has been copied yet."""

    def __init__(self) -> None:
        self.seconds_left = 0
        self._began_at = 0.0
        self._copied = self._left = 0

    def update(self, left: int, now: float) -> None:
        """Update the estimate with the number of partitions that are ``left`` to copy."""
        if not self._left:
            self._began_at, self._copied = now, 0
        self._copied += max(0, self._left - left)
        self._left = left
        self.seconds_left = ceil((now - self._began_at) * left / self._copied) if self._copied else 0
