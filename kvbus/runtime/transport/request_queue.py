"""A bounded fair queue for client requests. Each client has its own queue, and clients are served round-robin.

All clients share one capacity limit. When the limit is reached, a client with few queued requests may still add more,
so that one flooding client cannot lock out the others. At twice the limit, all requests are rejected. Without that hard
limit, a client could queue any number of requests by opening new connections.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvbus.core.request import ClientOrigin

MAX_REQUESTS = 16_384
MAX_BYTES = 64 << 20
RESERVED_REQUESTS = 8
RESERVED_BYTES = 1 << 20


class QueuedRequest(NamedTuple):
    """A queued request: the connection that sent it, its body and its arrival time in monotonic seconds."""

    origin: ClientOrigin
    body: bytes
    received_at: float


class RequestQueue:
    """The requests that have been received but not yet started.

    Each client with a non-empty queue appears exactly once in the round-robin order.

    Attributes:
        count: The number of queued requests.
    """

    def __init__(self) -> None:
        self._queues: dict[bytes, deque[QueuedRequest]] = {}
        self._turns: deque[bytes] = deque()
        self.count = 0
        self._bytes = 0

    def push(self, request: QueuedRequest) -> bool:
        """Queue a request. Return False if there is no room for it."""
        client, size = request.origin.routing_id, len(request.body)
        queue = self._queues.get(client)
        if self.count >= MAX_REQUESTS or self._bytes + size > MAX_BYTES:
            if self.count >= 2 * MAX_REQUESTS or self._bytes + size > 2 * MAX_BYTES:
                return False
            waiting = queue or ()
            if len(waiting) >= RESERVED_REQUESTS or sum(len(each.body) for each in waiting) + size > RESERVED_BYTES:
                return False
        if queue is None:
            queue = self._queues[client] = deque()
            self._turns.append(client)
        queue.append(request)
        self.count += 1
        self._bytes += size
        return True

    def oldest(self, client: bytes) -> float:
        """Return the arrival time of the client's oldest request. The client must have a queued request."""
        return self._queues[client][0].received_at

    def pop(self) -> QueuedRequest:
        """Remove and return the oldest request of the next client in turn. The queue must not be empty."""
        client = self._turns.popleft()
        queue = self._queues[client]
        request = queue.popleft()
        if queue:
            self._turns.append(client)
        else:
            del self._queues[client]
        self.count -= 1
        self._bytes -= len(request.body)
        return request
