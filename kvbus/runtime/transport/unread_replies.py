"""Counts the bytes of replies that ZeroMQ may still hold. ZeroMQ's own high-water mark counts only messages."""

from collections import deque

import zmq

TRACKED_BYTES = 256 << 10
"""The number of reply bytes from one tracked reply to the next.

ZeroMQ reports when a tracked reply has been sent, which implies that all earlier replies were sent too. Not every reply
is tracked, because each report costs a thread switch.
"""
UNREAD_BYTES = 16 << 20
"""A client's read requests are rejected while it has more than this many bytes of unread replies.

A single reply of any size is always allowed.
"""
_MAX_CLIENTS = 1024
_STUCK_SECONDS = 1.0
_MAX_REJECTIONS = 1024
"""The maximum number of rejections that are sent to a stuck client. Its further requests are dropped silently.

A client is stuck if it has read nothing for ``_STUCK_SECONDS``.
"""


class Backlog:
    """The replies to one client that may not have been sent yet.

    Attributes:
        untracked_bytes: The size of the replies that follow the last tracked reply.
        tracked: One tuple for each tracked reply. It holds the reply's ZeroMQ tracker, the number of bytes that are
            known to be sent once the tracker is done, and the time at which the reply was queued (monotonic seconds).
    """

    __slots__ = ("_rejections", "tracked", "untracked_bytes")

    def __init__(self) -> None:
        self.untracked_bytes = 0
        self.tracked: deque[tuple[zmq.MessageTracker, int, float]] = deque()
        self._rejections = 0

    def unread_bytes(self) -> int:
        """Return the number of bytes that are not known to have been sent."""
        tracked = self.tracked
        while tracked and tracked[0][0].done:
            tracked.popleft()
            self._rejections = 0
        return self.untracked_bytes + sum(size for _, size, _ in tracked)

    def should_send_rejection(self, now: float) -> bool:
        """Count a rejected request, and return whether sending the rejection to the client is worthwhile."""
        self._rejections += 1
        if self._rejections <= _MAX_REJECTIONS or not self.tracked or now - self.tracked[0][2] < _STUCK_SECONDS:
            return True
        return self.tracked[0][0].done

    def has_room(self, reply_bytes: int) -> bool:
        """Return whether a reply of this size may be queued."""
        unread_bytes = self.unread_bytes()
        return unread_bytes < TRACKED_BYTES or unread_bytes + reply_bytes <= UNREAD_BYTES


class UnreadReplies:
    """The reply backlogs of all clients.

    Attributes:
        slow_readers: Has an entry for each client that must read its replies before it is served again. If the client's
            latest reply was dropped, the value is the time of the drop (monotonic seconds). If that reply was queued,
            the value is 0.
    """

    def __init__(self) -> None:
        self._backlogs: dict[bytes, Backlog] = {}
        self.slow_readers: dict[bytes, float] = {}

    def of(self, client: bytes) -> Backlog:
        """Return the client's backlog, creating it if necessary."""
        backlog = self._backlogs.get(client)
        if backlog is None:
            if len(self._backlogs) >= _MAX_CLIENTS:
                # Make room by dropping the backlogs that have no tracked reply pending. They would otherwise
                # accumulate, because this class is not notified of disconnects.
                backlogs = self._backlogs.items()
                self._backlogs = {name: each for name, each in backlogs if each.unread_bytes() and each.tracked}
            backlog = self._backlogs[client] = Backlog()
        return backlog

    def is_connected(self, client: bytes) -> bool:
        """Return whether the client was still connected when it was last sent a reply.

        A client's requests may remain queued after it has disconnected.
        """
        return client in self._backlogs

    def record_dropped_reply(self, client: bytes, now: float, *, is_gone: bool) -> None:
        """Record that a reply was dropped because the client has disconnected or its send queue is full."""
        if is_gone:
            self._backlogs.pop(client, None)
        if len(self.slow_readers) >= _MAX_CLIENTS:
            self.slow_readers.clear()
        self.slow_readers[client] = now

    def has_caught_up(self, client: bytes) -> bool:
        """Resume serving a client if its unread replies are down to half the limit. Return True in that case."""
        if self.of(client).unread_bytes() > UNREAD_BYTES // 2:
            return False
        del self.slow_readers[client]
        return True
