"""Counts the bytes of replies that ZeroMQ may still hold. ZeroMQ's own high-water mark counts only messages."""

from __future__ import annotations

from collections import deque

import zmq

TRACKED_BYTES = 256 << 10
"""One reply is tracked per this many bytes.

ZeroMQ reports when a tracked reply, and therefore every earlier one, has been sent. Each report costs a thread switch.
"""
UNREAD_BYTES = 16 << 20
"""A client's read requests are rejected while it has more than this many bytes of unread replies.

A single reply of any size is always allowed.
"""
_MAX_CLIENTS = 1024
_STUCK_SECONDS = 1.0
_REFUSALS = 1024
"""The number of rejections after which a stuck client is sent no more of them.

A client is stuck if it has read nothing for ``_STUCK_SECONDS``.
"""


class Backlog:
    """The replies to one client that may not have been sent yet.

    Attributes:
        fresh_bytes: The size of the replies that follow the last tracked reply.
        tracked: One tuple for each tracked reply. It holds the reply's ZeroMQ tracker, the number of bytes that are
            known to be sent once the tracker is done, and the time at which the reply was queued (monotonic seconds).
    """

    __slots__ = ("_refusals", "fresh_bytes", "tracked")

    def __init__(self) -> None:
        self.fresh_bytes = 0
        self.tracked: deque[tuple[zmq.MessageTracker, int, float]] = deque()
        self._refusals = 0

    def unread_bytes(self) -> int:
        """Return the number of bytes that are not known to have been sent."""
        tracked = self.tracked
        while tracked and tracked[0][0].done:
            tracked.popleft()
            self._refusals = 0
        return self.fresh_bytes + sum(waiting for _, waiting, _ in tracked)

    def should_send_rejection(self, now: float) -> bool:
        """Count a rejected request, and return whether sending the rejection to the client is worthwhile."""
        self._refusals += 1
        if self._refusals <= _REFUSALS or not self.tracked or now - self.tracked[0][2] < _STUCK_SECONDS:
            return True
        return self.tracked[0][0].done

    def has_room(self, reply_bytes: int) -> bool:
        """Return whether a reply of this size may be queued."""
        unread_bytes = self.unread_bytes()
        return unread_bytes < TRACKED_BYTES or unread_bytes + reply_bytes <= UNREAD_BYTES


class UnreadReplies:
    """The reply backlogs of all clients.

    Attributes:
        behind: The clients that must read their replies before they are served again. The value is the time (monotonic
            seconds) at which a reply to the client was dropped, or 0 if the last reply was queued.
    """

    def __init__(self) -> None:
        self._backlogs: dict[bytes, Backlog] = {}
        self.behind: dict[bytes, float] = {}

    def of(self, client: bytes) -> Backlog:
        """Return the client's backlog, creating it if necessary."""
        backlog = self._backlogs.get(client)
        if backlog is None:
            if len(self._backlogs) >= _MAX_CLIENTS:
                # ZeroMQ does not report disconnects here, so drop the backlogs that have no tracked reply pending.
                known = self._backlogs.items()
                self._backlogs = {name: each for name, each in known if each.unread_bytes() and each.tracked}
            backlog = self._backlogs[client] = Backlog()
        return backlog

    def is_connected(self, client: bytes) -> bool:
        """Return whether the client was connected at its last reply. Its requests can outlive the connection."""
        return client in self._backlogs

    def record_dropped_reply(self, client: bytes, now: float, *, is_gone: bool) -> None:
        """Record that a reply was dropped because the client has disconnected or its send queue is full."""
        if is_gone:
            self._backlogs.pop(client, None)
        if len(self.behind) >= _MAX_CLIENTS:
            self.behind.clear()
        self.behind[client] = now

    def has_caught_up(self, client: bytes) -> bool:
        """Serve a client again if its backlog is down to half the limit. Return True if the restriction was lifted."""
        if self.of(client).unread_bytes() > UNREAD_BYTES // 2:
            return False
        del self.behind[client]
        return True
