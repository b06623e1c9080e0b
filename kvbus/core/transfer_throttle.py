"""Backpressure for the rebuilds, moves and repairs that send data to a node whose storage engine has fallen behind.

Such a node pauses after each commit, and the pause grows with the engine's backlog. An unthrottled transfer would raise
the pause until client requests miss their deadlines. Every transfer waits for a message from its receiver before it
continues, so the receiver limits the rate by delaying that message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex

_PACED_BYTES = 64 << 10
"""All transfers together may send this much for each pause that the storage engine demands."""
_MIN_BYTES = 4096
"""A smaller message is not part of a bulk transfer, and is never delayed."""
_MAX_DELAY_SECONDS = 2.0
"""The longest delay. It is well below the time after which a sender abandons its transfer."""


class TransferThrottle:
    """Limits the combined rate of the transfers to one node.

    Args:
        rest_seconds: A function that returns the pause that the storage engine demands after a commit.

    Attributes:
        delayed: The acknowledgements that have not been sent, in the order of their due times.
    """

    def __init__(self, rest_seconds: Callable[[], float] = lambda: 0.0) -> None:
        self._rest_seconds = rest_seconds
        self._paced_until = 0.0
        self.delayed: deque[tuple[float, NodeIndex, bytes]] = deque()

    def charge(self, size_bytes: int, now: float) -> float:
        """Record received data, and return the time at which its sender may continue."""
        if size_bytes < _MIN_BYTES or not (rest_seconds := self._rest_seconds()):
            return now
        due_at = max(self._paced_until, now) + rest_seconds * size_bytes / _PACED_BYTES
        self._paced_until = min(due_at, now + _MAX_DELAY_SECONDS)
        return self._paced_until

    def acknowledge(self, peer: NodeIndex, frame: bytes, size_bytes: int, now: float, out: Effects) -> None:
        """Send the acknowledgement ``frame`` for ``size_bytes`` of data when ``peer`` may continue."""
        if (due_at := self.charge(size_bytes, now)) > now:
            self.delayed.append((due_at, peer, frame))
        else:
            out.send_peer(peer, frame)

    def send_due(self, now: float, out: Effects) -> None:
        """Send the delayed acknowledgements that are due, and request a step for the next one."""
        while self.delayed and self.delayed[0][0] <= now:
            out.send_peer(*self.delayed.popleft()[1:])
        if self.delayed:
            out.wake(self.delayed[0][0])
