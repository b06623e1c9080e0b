"""A bounded fair queue, which decides when a busy node starts or refuses each client request. It reads no clock.

The requests of one connection to one keyspace form a flow (:mod:`kvbus.node.request_flow`). Flows are served
round-robin, so a light flow does not wait behind a heavy one.

All clients share one capacity limit. When the limit is reached, a client with few queued requests may still add more,
so that one flooding client cannot lock out the others. At twice the limit, all requests are rejected. Without that hard
limit, a client could queue any number of requests by opening new connections.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from kvbus.core.request import ClientOrigin
from kvbus.node.request_flow import Flow, QueuedRequest
from kvbus.wire.client_requests import RequestParser

MAX_REQUESTS = 16_384
MAX_BYTES = 64 << 20
RESERVED_REQUESTS = 8
RESERVED_BYTES = 1 << 20
# The limits of one tick. A tick's writes go to each peer as one frame, and a frame over 32 MiB would close the link.
# Small ticks let this node, its peers and the client work in parallel. Much smaller ticks than these would cause too
# many fsyncs.
MESSAGES_PER_TICK = 512
OPERATIONS_PER_TICK = 256
BYTES_PER_TICK = 8 << 20
_REFUSALS_PER_TICK = 2048
_WINDOW_TICKS = 4
"""Until their windows grow, the flows share the keys of this many ticks. Each flow gets at least half a tick."""
_IDLE_FLOW_SECONDS = 2.0
_DECODED_BYTES = 256
"""A longer body is decoded again when it starts, because decoded fields can take many times its memory."""

Refuse = Callable[[ClientOrigin, bytes, bool], None]
Start = Callable[[ClientOrigin, bytes, int, dict[str, object] | None], None]


class RequestQueue:
    """The requests that have been received but not yet started.

    While requests are queued, the caller must call :meth:`dispatch` after every step that has replies, and about ten
    times per second.

    Args:
        parser: The parser that collects the requests of the next tick.
        pending: A function that returns the number of client operations that the node has in flight.
        operations_per_tick: The size of a tick, which also determines the initial size of the windows.
        rest_seconds: A function that returns the pause that the storage engine demands after a commit.
        has_lagging_replica: A function that returns whether a replica is behind at the given time. Overloaded flows
            then wait. A quorum does not need that replica, so the replica's queue would otherwise keep growing and
            delay its own clients.

    Attributes:
        count: The number of queued requests.
    """

    def __init__(
        self,
        parser: RequestParser,
        pending: Callable[[], int],
        operations_per_tick: int = OPERATIONS_PER_TICK,
        *,
        rest_seconds: Callable[[], float] = lambda: 0.0,
        has_lagging_replica: Callable[[float], bool] = lambda now: False,
    ) -> None:
        self.parser = parser
        self._pending, self._rest_seconds, self._has_lagging_replica = pending, rest_seconds, has_lagging_replica
        self._tick_operations, self._window_keys = operations_per_tick, operations_per_tick * _WINDOW_TICKS
        self._flows: dict[tuple[bytes, str], Flow] = {}
        # Each flow that has queued requests appears exactly once.
        self._turns: deque[Flow] = deque()
        # The number and the bytes of the queued requests of each client that has any.
        self._usage: dict[bytes, tuple[int, int]] = {}
        self.count = self._bytes = 0
        self._full_at = self._overloaded_until = self._sweep_at = -inf

    def is_required(self) -> bool:
        """Return whether new requests must be queued. Otherwise, one tick's requests may go straight to the parser."""
        return self.count > 0 or self._pending() >= self._window_keys or self._rest_seconds() > 0

    def push(self, origin: ClientOrigin, body: bytes, now: float) -> bool:
        """Queue a request. Return False if there is no room for it."""
        client, size = origin.routing_id, len(body)
        count, used_bytes = self._usage.get(client, (0, 0))
        if (self.count >= MAX_REQUESTS or self._bytes + size > MAX_BYTES) and (
            count >= RESERVED_REQUESTS
            or used_bytes + size > RESERVED_BYTES
            or self.count >= 2 * MAX_REQUESTS
            or self._bytes + size > 2 * MAX_BYTES
        ):
            self._full_at = now
            return False
        fields, keyspace, operations, deadline_ms = self.parser.preview(body)
        flow = self._flows.get((client, keyspace))
        if flow is None:
            flow = self._flows[client, keyspace] = Flow(client, keyspace)
        if not flow.requests:
            self._turns.append(flow)
        flow.push(QueuedRequest(origin, body, fields if size <= _DECODED_BYTES else None, operations, deadline_ms, now))
        self._usage[client] = count + 1, used_bytes + size
        self.count += 1
        self._bytes += size
        return True

    def dispatch(self, now: float, start: Start, refuse: Refuse) -> bool:
        """Start one tick's requests, and refuse those that have waited too long.

        ``start`` and ``refuse`` have the arguments of the parser's ``add`` and ``shed``. Return whether any request has
        left the queue, in which case another call may find more work.
        """
        if now >= self._sweep_at:
            self._forget_idle_flows(now)
        turns, parser, count, limit = self._turns, self.parser, self.count, self._tick_operations
        quantum = max(1, limit // max(1, len(turns)))
        share = max(limit / 2, self._window_keys // max(1, len(self._flows)))
        blocked: list[Flow] = []
        size = refusals = operations = 0
        rest_seconds = self._rest_seconds()
        is_lagging = now < self._overloaded_until and self._has_lagging_replica(now)
        while turns and operations < limit and size < BYTES_PER_TICK and refusals < _REFUSALS_PER_TICK:
            flow = turns.popleft()
            window, in_flight = flow.window, parser.keys_in_flight(flow.client, flow.keyspace)
            flow.detect_overload(now, self._full_at, is_node_overloaded=now < self._overloaded_until)
            self._overloaded_until = max(self._overloaded_until, flow.overloaded_until)
            window.adjust(in_flight, flow.deadline_seconds, now, is_overloaded=now < flow.overloaded_until)
            started, is_blocked, is_paced = 0, False, False
            while flow.requests and started < quantum and size < BYTES_PER_TICK and refusals < _REFUSALS_PER_TICK:
                if flow.sheds_next(now):
                    request = self._pop(flow)
                    refuse(request.origin, request.body, now < flow.overloaded_until)
                    refusals += 1
                elif is_blocked := in_flight >= share * window.scale and not flow.is_next_small():
                    break
                elif (is_lagging and now < flow.overloaded_until and not flow.is_next_small()) or (
                    rest_seconds and not flow.try_pace_next(rest_seconds, now)
                ):
                    is_paced = True
                    break
                else:
                    request = self._pop(flow)
                    start(request.origin, request.body, round((now - request.received_at) * 1000), request.fields)
                    started += request.operations
                    size += len(request.body)
            operations += started
            added = parser.keys_in_flight(flow.client, flow.keyspace) - in_flight
            window.started += added
            if is_blocked:
                window.record_full(in_flight + added, now)
            if is_blocked or is_paced:
                blocked.append(flow)
            elif flow.requests:
                turns.append(flow)
            else:
                flow.used_at = now
        turns += blocked
        return self.count < count

    def _pop(self, flow: Flow) -> QueuedRequest:
        request = flow.pop()
        count, used_bytes = self._usage.pop(flow.client)
        if count > 1:
            self._usage[flow.client] = count - 1, used_bytes - len(request.body)
        self.count -= 1
        self._bytes -= len(request.body)
        return request

    def _forget_idle_flows(self, now: float) -> None:
        self._sweep_at, idle_since = now + _IDLE_FLOW_SECONDS, now - _IDLE_FLOW_SECONDS
        self._flows = {name: flow for name, flow in self._flows.items() if flow.requests or flow.used_at > idle_since}
