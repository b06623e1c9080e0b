"""The client port: the socket on which a node receives client requests and sends replies.

The node processes requests in batches. A *tick* is one such batch, the input of one step of the node. The
*request_parser* parses the requests and adds them to the tick.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

import zmq

from kvbus.core.metrics import Metrics
from kvbus.core.operations import DIRECT_GET, READS
from kvbus.core.request import Call, ClientOrigin
from kvbus.errors import Overloaded
from kvbus.node.request_queue import BYTES_PER_TICK, MESSAGES_PER_TICK, OPERATIONS_PER_TICK, RequestQueue
from kvbus.runtime.transport.back_pressure import BackPressure
from kvbus.runtime.transport.client_connections import ClientConnections
from kvbus.runtime.transport.sockets import has_message, plain_send
from kvbus.runtime.transport.unread_replies import TRACKED_BYTES, UNREAD_BYTES, UnreadReplies
from kvbus.wire.client_replies import Refusal, encode_reply
from kvbus.wire.client_requests import RETRY_AFTER_MS, queue_refusal
from kvbus.wire.fragments import CLIENT_MARKER, FRAGMENT_BYTES, Reassembly
from kvbus.wire.request_fields import leading_id
from kvbus.wire.request_summary import summarize

# ZeroMQ's receive queue is unbounded (see sockets.py), so requests that do not fit into a tick are moved to a bounded
# queue. After each tick, moving them gets a time budget between these two values.
_MIN_QUEUEING_SECONDS, _MAX_QUEUEING_SECONDS = 0.004, 0.25
# The number of requests that are queued between two clock reads. The next request is then taken as a sample, and its
# client is throttled if that client sends too fast. Every 37th request is therefore a sample. The interval is prime
# because ZeroMQ serves clients round-robin, and the samples must not all come from the same client.
_REQUESTS_PER_CLOCK_READ = 36
# This pattern recognises a read request without decoding it. It searches only the first bytes, because most requests
# have the operation directly after the id. A read that the pattern misses is recognised later, when its reply is ready.
_READ = re.compile(rb"\x62op(?:\x63get|\x64mget|\x64scan|\x6adirect_get)")
_OP_WITHIN_BYTES = 64
# These are plain integers, because combining pyzmq's flag enums costs more than sending a frame.
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_SNDMORE = int(zmq.NOBLOCK | zmq.SNDMORE)

_UNREAD = Overloaded(
    f"{UNREAD_BYTES >> 20} MiB of replies are queued for this client; read them, then retry",
    details={"retry_after_ms": RETRY_AFTER_MS},
)
_READ_FIRST = Refusal(_UNREAD)
_QUEUE_FULL, _SUSTAINED = Refusal(queue_refusal(is_sustained=False)), Refusal(queue_refusal(is_sustained=True))


class ClientPort:
    """The ROUTER socket for clients. A reply uses the request's framing, with or without REQ's empty delimiter.

    If a client does not receive its replies, its further get, mget and scan requests are rejected. If its send queue
    has no room for the rejections either, those requests are dropped. The connection stays open, because ZeroMQ cannot
    close a single connection and the client would only reconnect.
    """

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        queue: RequestQueue,
        reply_bytes: int,
        metrics: Metrics,
        connections: ClientConnections,
    ) -> None:
        socket.copy_threshold = 0
        # Start pyzmq's message tracker now. It needs a thread and sockets of its own, and no file descriptors may be
        # left when the first large reply is sent.
        zmq.Frame(b"-", track=True, copy=False, copy_threshold=0)
        self._socket = socket
        self._send = plain_send(socket)
        self._request_parser = queue.parser
        self._reply_bytes = reply_bytes
        self._connections = connections
        self._routes = connections.routes
        self._metrics = metrics
        self._unread_replies = UnreadReplies()
        self._queue = queue
        self._back_pressure = BackPressure()
        self._queueing_now = self._queueing_ended_at = 0.0
        self.dropped_replies_total = 0

    def receive(self, is_readable: bool) -> bool:
        """Pass a bounded number of pending requests to the parser, and return whether more may be pending.

        ``is_readable`` is the result of a poll of the socket that the caller has just made.
        """
        queue = self._queue
        if is_queueing := queue.is_required():
            drained = self._queue_pending()
        else:
            drained = not is_readable or self._receive_pending()
        has_closed = self._connections.poll(is_drained=drained)
        has_more = queue.count > 0 and (not is_queueing or self._dispatch_queued())
        return has_more or has_closed or not drained

    def _receive_pending(self) -> bool:
        """Pass one tick's requests to the parser and queue the rest. Return whether the socket is drained."""
        socket, request_parser = self._socket, self._request_parser
        request_parser.now = monotonic()
        receive, origin_of = socket.recv, self._connections.origin
        add = self._add if self._unread_replies.slow_readers else request_parser.add
        size = 0
        try:
            for number in range(MESSAGES_PER_TICK):
                routing_id = receive(_NOBLOCK)
                # A ROUTER always delivers a frame after the routing id. ``frame.more`` is cheaper than getsockopt.
                frame = receive(_NOBLOCK, copy=False)
                origin, body = origin_of(routing_id, frame), frame.bytes
                if frame.more:
                    size += self._receive_multipart(origin, body, add)
                else:
                    add(origin, body)
                    size += len(body)
                if request_parser.operations >= OPERATIONS_PER_TICK or size >= BYTES_PER_TICK:
                    break
                # Check whether a second message is pending. Usually there is none, and catching ``zmq.Again`` would
                # cost three times as much as this check.
                if number == 0 and not has_message(socket):
                    return True
        except zmq.Again:
            return True
        return self._queue_pending()

    def _queue_pending(self) -> bool:
        """Move requests from ZeroMQ to the queue for a bounded time. Return whether the socket is drained."""
        socket, enqueue, receive, origin_of = self._socket, self._enqueue, self._socket.recv, self._connections.origin
        if not has_message(socket):
            return True
        self._queueing_now = started_at = monotonic()
        # Allow three times as long as the node has worked since it last queued requests. With a fixed budget, a flood
        # of requests could outpace a node whose ticks are slow.
        deadline = started_at + min(
            max(_MIN_QUEUEING_SECONDS, 3 * (started_at - self._queueing_ended_at)), _MAX_QUEUEING_SECONDS
        )
        try:
            while self._queueing_now < deadline:
                for _ in range(_REQUESTS_PER_CLOCK_READ):
                    routing_id = receive(_NOBLOCK)
                    frame = receive(_NOBLOCK, copy=False)
                    if frame.more:
                        self._receive_multipart(origin_of(routing_id, frame), frame.bytes, enqueue)
                    else:
                        enqueue(origin_of(routing_id, frame), frame.bytes)
                self._queue_next_and_throttle()
                self._queueing_now = monotonic()
        except zmq.Again:
            self._back_pressure.release_all()
            return True
        finally:
            self._queueing_ended_at = monotonic()
        return False

    def _queue_next_and_throttle(self) -> None:
        """Queue one more request, and throttle its client if the queue has no room for the request."""
        socket, queue, count = self._socket, self._queue, self._queue.count
        routing_id = socket.recv(_NOBLOCK)
        frame = socket.recv(_NOBLOCK, copy=False)
        origin = self._connections.origin(routing_id, frame)
        client = origin.routing_id
        if not frame.more:
            self._enqueue(origin, frame.bytes)
        elif not self._receive_multipart(origin, frame.bytes, self._enqueue):
            return
        # Only a full queue throttles a client, because a pause hides the age of its requests from the queue.
        # Throttle only open connections, because the descriptor of a closed connection may belong to another client by
        # now.
        if queue.count == count and client in self._routes and self._unread_replies.is_connected(client):
            self._back_pressure.throttle(client, frame)

    def _add(
        self, origin: ClientOrigin, body: bytes, waited_ms: int = 0, fields: dict[str, object] | None = None
    ) -> None:
        if not self._reject_if_not_reading(origin, body, monotonic()):
            self._request_parser.add(origin, body, waited_ms, fields)

    def _enqueue(self, origin: ClientOrigin, body: bytes) -> None:
        if self._unread_replies.slow_readers and self._reject_if_not_reading(origin, body, self._queueing_now):
            return
        if not self._queue.push(origin, body, self._queueing_now):
            self._refuse(origin, body, _QUEUE_FULL, self._queueing_now)

    def _dispatch_queued(self) -> bool:
        """Start or refuse one tick's queued requests. Return whether any request has left the queue."""
        now, start = monotonic(), self._add if self._unread_replies.slow_readers else self._request_parser.add
        self._request_parser.now = now

        def refuse(origin: ClientOrigin, body: bytes, is_sustained: bool) -> None:
            self._refuse(origin, body, _SUSTAINED if is_sustained else _QUEUE_FULL, now)

        return self._queue.dispatch(now, start, refuse)

    def _reject_if_not_reading(self, origin: ClientOrigin, body: bytes, now: float) -> bool:
        """Reject a read request early if its client has too many unread replies.

        Return True if the request was rejected or dropped.
        """
        dropped_at = self._unread_replies.slow_readers.get(origin.routing_id)
        if dropped_at is None or not _READ.search(body, 0, _OP_WITHIN_BYTES):
            return False
        if dropped_at and now - dropped_at < _MIN_QUEUEING_SECONDS:
            # The send queue is still full. ZeroMQ frees space only after thousands of replies have been read.
            self.dropped_replies_total += 1
            return True
        if not dropped_at and self._unread_replies.has_caught_up(origin.routing_id):
            return False
        self._refuse(origin, body, _READ_FIRST, now)
        return True

    def _refuse(self, origin: ClientOrigin, body: bytes, refusal: Refusal, now: float) -> None:
        """Reject a request that has not started. This must be cheap, so that a flood is shed faster than it arrives."""
        request_id = leading_id(body)
        if request_id is None:
            self._request_parser.shed(origin, body, refusal is _SUSTAINED)
            return
        self._metrics.shed_total += 1
        keyspace, _, operations = summarize(body)
        self._metrics.record_refusal(keyspace, operations, len(body))
        if not self._unread_replies.of(origin.routing_id).should_send_rejection(now):
            self.dropped_replies_total += 1
            self._unread_replies.record_dropped_reply(origin.routing_id, now, is_gone=False)
        elif self._send_envelope(origin):
            self._socket.send(refusal.reply_to(request_id), _NOBLOCK)

    def reply(self, call: Call) -> None:
        """Send the reply. It is dropped if the client has disconnected or its send queue is full."""
        origin = call.origin
        assert isinstance(origin, ClientOrigin), "modes answer peers themselves"
        if not self._send_envelope(origin):
            self._metrics.record_reply(call, 0, monotonic())
            return
        body = encode_reply(call, self._reply_bytes)
        backlog = self._unread_replies.of(origin.routing_id)
        untracked_bytes = backlog.untracked_bytes + (size := len(body))
        if untracked_bytes < TRACKED_BYTES:
            self._send(body if size <= FRAGMENT_BYTES else self._send_leading_parts(origin, body), _NOBLOCK)
            backlog.untracked_bytes = untracked_bytes
        elif (call.kind in READS or call.kind == DIRECT_GET) and call.error is None and not backlog.has_room(size):
            self._unread_replies.slow_readers[origin.routing_id] = 0.0
            call.fail(_UNREAD)
            self._socket.send(body := encode_reply(call, self._reply_bytes), _NOBLOCK)
        else:
            tracker = self._socket.send(self._send_leading_parts(origin, body), _NOBLOCK, copy=False, track=True)
            backlog.tracked.append((tracker, untracked_bytes, monotonic()))
            backlog.untracked_bytes = 0
        self._metrics.record_reply(call, len(body), monotonic())

    def _send_leading_parts(self, origin: ClientOrigin, body: bytes) -> bytes:
        """If the client uses fragments, send all but the last part of a reply. Return the part that remains."""
        if origin.routing_id not in self._connections.reassemblies or origin.delimited:
            return body
        self._send(CLIENT_MARKER, _NOBLOCK_SNDMORE)
        *offsets, last = range(0, len(body), FRAGMENT_BYTES)
        for offset in offsets:
            self._send(body[offset : offset + FRAGMENT_BYTES], _NOBLOCK_SNDMORE)
        return body[last:]

    def _send_envelope(self, origin: ClientOrigin) -> bool:
        """Send a reply's envelope. Return False if the client has disconnected or its send queue is full.

        ZeroMQ checks the high-water mark only at the first frame of a message and always accepts the remaining frames.
        """
        route = self._routes.get(origin.routing_id)
        if route is None:
            self._drop_reply(origin, is_gone=True)
            return False
        try:
            self._send(route, _NOBLOCK_SNDMORE)
        except zmq.ZMQError as error:
            self._drop_reply(origin, is_gone=error.errno == zmq.EHOSTUNREACH)
            return False
        if origin.delimited:
            self._send(b"", _NOBLOCK_SNDMORE)
        if (slow_readers := self._unread_replies.slow_readers) and slow_readers.get(origin.routing_id):
            slow_readers[origin.routing_id] = 0.0
        return True

    def _drop_reply(self, origin: ClientOrigin, *, is_gone: bool) -> None:
        self.dropped_replies_total += 1
        self._unread_replies.record_dropped_reply(origin.routing_id, monotonic(), is_gone=is_gone)

    def _receive_multipart(
        self, origin: ClientOrigin, first: bytes, accept: Callable[[ClientOrigin, bytes], None]
    ) -> int:
        """Receive a multipart message, which is rejected unless it has REQ framing or is a fragment.

        Return the request's size in bytes, or 0 if more fragments must follow.
        """
        second = frame = self._socket.recv(_NOBLOCK, copy=False)
        count, size = 2, len(first) + len(second)
        while frame.more:
            frame = self._socket.recv(_NOBLOCK, copy=False)
            count += 1
            size += len(frame)
        if first == CLIENT_MARKER and count == 2:
            return self._receive_fragment(origin, second.bytes, accept)
        if first == b"" and count == 2:
            accept(origin._replace(delimited=True), second.bytes)
        else:
            self._request_parser.refuse_frames(origin._replace(delimited=first == b""), count)
        return size

    def _receive_fragment(
        self, origin: ClientOrigin, fragment: bytes, accept: Callable[[ClientOrigin, bytes], None]
    ) -> int:
        reassemblies = self._connections.reassemblies
        reassembly = reassemblies.get(origin.routing_id)
        if reassembly is None:
            reassembly = reassemblies[origin.routing_id] = Reassembly(int(self._socket.getsockopt(zmq.MAXMSGSIZE)))
        if reassembly.claim_report(monotonic()) and (route := self._routes.get(origin.routing_id)):
            # A client that has disconnected, or whose queue is full of replies, needs no report.
            with suppress(zmq.ZMQError):
                self._send(route, _NOBLOCK_SNDMORE)
                self._send(CLIENT_MARKER, _NOBLOCK)
        try:
            body = reassembly.add(fragment)
        except ValueError:
            self._request_parser.refuse_frames(origin, 2)
            return len(fragment)
        if body is None:
            return 0
        accept(origin, body)
        return len(body)
