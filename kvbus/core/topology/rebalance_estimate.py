"""How long a node will take to copy what it is to own, if it goes on as it has so far."""

from __future__ import annotations

from math import ceil


class Pace:
    """``seconds_left`` is 0 where nothing is to be copied, or nothing has been yet."""

    def __init__(self) -> None:
        self.seconds_left = 0
        self._began_at = 0.0
        self._copied = self._left = 0

    def note(self, left: int, now: float) -> None:
        """Take how many partitions are yet to be copied."""
        if not self._left:
            self._began_at, self._copied = now, 0
        self._copied += max(0, self._left - left)
        self._left = left
        self.seconds_left = ceil((now - self._began_at) * left / self._copied) if self._copied else 0
