"""One client connection: it starts requests while there is room, and sends their replies in request order."""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import cast

import structlog
from prometheus_client import Counter

from kvbus.gateway.redis.job import SET, Call, Job, Pending
from kvbus.gateway.redis.parser import MAX_REQUEST_BYTES, ProtocolError, RequestParser, RequestTooLarge
from kvbus.gateway.redis.replies import OK, RedisError, Reply, encode, encode_in_steps, needs_steps
from kvbus.gateway.redis.requests.store import MIN_READ_KEYS
from kvbus.gateway.redis.service import Service
from kvbus.gateway.redis.session import Session
from kvbus.gateway.redis.session_commands import SESSION_COMMANDS

MAX_IN_FLIGHT = 512
MAX_IN_FLIGHT_BYTES = 4 << 20
MAX_UNREAD_BYTES = 16 << 20
"""The replies that may wait for a client. It is large because many clients send a whole pipeline before they read."""
STALL_SECONDS = 30.0
MAX_ANONYMOUS_BYTES = 16 << 10
"""The size of a request, and of all unread replies, before a client has authenticated."""

_MAX_UNPARSED_BYTES = 256 << 10
_WRITE_BYTES = 256 << 10
_LINGER_SECONDS = 2.0
_PROTOCOL = "redis"
# Clients such as redis-py recognize only this exact message.
_TOO_MANY_CLIENTS = RedisError("max number of clients reached")


def _reads_nothing_new(job: Job, replies: Sequence[Reply | Pending]) -> bool:
    """Return whether the last job in ``replies`` needs no memory beyond the key that the job before it reads."""
    is_short = isinstance(job.work, Call) and job.work.command.has_short_reply
    return is_short and len(replies) > 1 and isinstance(previous := replies[-2], Job) and previous.keys == job.keys


class RedisConnection(asyncio.Protocol):
    """The connection of a Redis client. Unless it is rejected, it is a member of ``connections`` while it is open."""

    _transport: asyncio.Transport

    def __init__(self, service: Service, connections: set[RedisConnection]) -> None:
        self._service = service
        self._metrics = service.gateway.metrics
        # The counter of each command that this client has used. Looking one up by its labels is slow.
        self._request_counters: dict[bytes, Counter] = {}
        self._is_tls = service.gateway.tls is not None
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._session = Session(service, SESSION_COMMANDS)
        self._parser = RequestParser()
        self._replies: deque[Reply | Pending] = deque()
        # The unfinished encoding of the first reply.
        self._encoding: Iterator[bytes | None] | None = None
        self._in_flight_bytes = 0
        # The size of a reply is unknown until its keys have been read, so the number of these keys is limited.
        self._read_keys = 0
        # An exclusive request that waits for the earlier replies.
        self._held: list[bytes] | None = None
        self._awaits_exclusive = False
        self._is_scheduled = False
        self._is_reading = True
        self._can_write = True
        self._has_input_ended = False
        self._is_finishing = False
        self._has_ended = False
        self._timer: asyncio.TimerHandle | None = None
        self.closed: asyncio.Future[None] = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if len(self._connections) >= self._service.max_clients:
            self._service.rejected_connections += 1
            self._is_finishing = self._has_ended = True
            self._metrics.errors.labels(_PROTOCOL, _TOO_MANY_CLIENTS.code).inc()
            self._transport.write(encode(_TOO_MANY_CLIENTS, is_resp3=False))
            self._transport.close()
            return
        self._transport.set_write_buffer_limits(MAX_UNREAD_BYTES)
        self._connections.add(self)
        self._service.accepted_connections += 1
        self._metrics.connections.labels(_PROTOCOL).inc()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_finishing = self._has_ended = True
        self._cancel_timer()
        self._replies.clear()
        self._encoding = None
        if self in self._connections:
            self._connections.remove(self)
            self._metrics.connections.labels(_PROTOCOL).dec()
        self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        if not self._is_finishing:
            self._parser.feed(data)
            self._advance()

    def eof_received(self) -> bool:
        """Keep the connection open for the remaining replies. TLS connections cannot be half-closed."""
        self._has_input_ended = True
        self._advance()
        return not (self._is_tls or self._has_ended)

    def pause_writing(self) -> None:
        self._can_write = False
        if not self._has_ended:
            self._abort_if_stalled(None)

    def resume_writing(self) -> None:
        self._can_write = True
        if not self._has_ended:
            self._cancel_timer()
            self._schedule()

    def finish(self) -> None:
        """Start no more requests, and close the connection after the replies to those in flight."""
        self._is_finishing = self._has_input_ended = True
        self._advance()

    def abort(self) -> None:
        self._transport.abort()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._on_scheduled)

    def _on_scheduled(self) -> None:
        self._is_scheduled = False
        self._advance()

    def _advance(self) -> None:
        """Do a bounded amount of work, so that a long pipeline does not delay other connections."""
        if self._has_ended or self._transport.is_closing():
            return
        if self._replies:
            self._send_replies()
        if self._replies or self._parser.buffered_bytes or self._held or not self._can_write:
            is_starved = self._start_requests()
            self._send_replies()
        else:
            is_starved = True
        if self._is_finishing or (is_starved and self._has_input_ended):
            if not self._replies:
                self._end()
            return
        if not is_starved and self._has_room():
            self._schedule()
        should_read = self._parser.buffered_bytes < _MAX_UNPARSED_BYTES
        if should_read != self._is_reading:
            self._is_reading = should_read
            (self._transport.resume_reading if should_read else self._transport.pause_reading)()

    def _has_room(self) -> bool:
        if self._replies and (self._held is not None or self._awaits_exclusive):
            return False
        return self._can_write and len(self._replies) < MAX_IN_FLIGHT and not self._is_over_budget()

    def _is_over_budget(self) -> bool:
        return self._in_flight_bytes >= MAX_IN_FLIGHT_BYTES or (
            self._read_keys >= MIN_READ_KEYS and self._read_keys >= self._session.database.scheduler.store.max_read_keys
        )

    def _start_requests(self) -> bool:
        """Start the requests for which there is room, and return whether the parser needs more input."""
        if self._is_finishing or not self._has_room():
            return False
        session, parser, replies = self._session, self._parser, self._replies
        max_bytes = MAX_ANONYMOUS_BYTES if session.user is None else MAX_REQUEST_BYTES
        counts: dict[bytes, int] = {}
        is_starved = self._awaits_exclusive = False
        try:
            for _ in range(MAX_IN_FLIGHT - len(replies)):
                arguments, self._held = self._held or parser.next_request(max_bytes), None
                if arguments is None:
                    is_starved = True
                    break
                if not arguments:
                    continue
                name = arguments[0].upper()
                is_exclusive = (command := SESSION_COMMANDS.get(name)) is not None and command.is_exclusive
                if is_exclusive and replies:
                    self._held = arguments
                    break
                counts[name] = counts.get(name, 0) + 1
                reply = session.dispatch(name, arguments)
                replies.append(reply)
                if isinstance(reply, Pending):
                    reply.request_bytes += parser.request_bytes
                    self._in_flight_bytes += reply.request_bytes
                    if isinstance(reply, Job) and reply.kind != SET and not _reads_nothing_new(reply, replies):
                        reply.read_keys = len(reply.keys)
                        self._read_keys += reply.read_keys
                if is_exclusive or session.has_quit or self._is_over_budget():
                    self._awaits_exclusive, self._is_finishing = is_exclusive, session.has_quit
                    break
        except ProtocolError as error:
            # After a closed connection, clients resend the whole pipeline, including the commands that were applied.
            if isinstance(error, RequestTooLarge) and session.user is not None:
                replies.append(session.refuse(RedisError(str(error), kind="request_size")))
            else:
                replies.append(RedisError(f"Protocol error: {error}"))
                self._is_finishing = True
        for name, count in counts.items():
            (self._request_counters.get(name) or self._request_counter(name)).inc(count)
        return is_starved

    def _request_counter(self, name: bytes) -> Counter:
        label = self._session.metric_label(name)
        counter = self._metrics.requests.labels(_PROTOCOL, label)
        # A client can invent any number of unknown commands.
        if label != "unknown":
            self._request_counters[name] = counter
        return counter

    def _send_replies(self) -> None:
        """Send a bounded amount of the replies that are ready, and schedule the rest."""
        if not self._can_write or self._transport.is_closing():
            return
        replies, is_resp3 = self._replies, self._session.is_resp3
        parts: list[bytes] = []
        size = 0
        while replies and size < _WRITE_BYTES:
            reply = replies[0]
            if isinstance(reply, Pending):
                if not reply.is_done:
                    reply.on_done = self._schedule
                    break
                self._in_flight_bytes -= reply.request_bytes
                self._read_keys -= reply.read_keys
                reply = reply.reply
            if reply is OK:
                data = OK.resp2
            elif needs_steps(reply):
                self._encoding = self._encoding or encode_in_steps(reply, is_resp3)
                if (encoded := next(self._encoding)) is None:
                    replies[0] = reply
                    break
                data, self._encoding = encoded, None
            else:
                if isinstance(reply, RedisError):
                    self._metrics.errors.labels(_PROTOCOL, reply.code).inc()
                data = encode(reply, is_resp3)
            replies.popleft()
            parts.append(data)
            size += len(data)
        if size >= _WRITE_BYTES or self._encoding is not None:
            self._schedule()
        if parts:
            self._transport.write(b"".join(parts))
            if self._session.user is None and self._transport.get_write_buffer_size() > MAX_ANONYMOUS_BYTES:
                self.abort()

    def _end(self) -> None:
        self._has_ended = True
        self._cancel_timer()
        if self._has_input_ended or not self._transport.can_write_eof():
            self._transport.close()
        else:
            # Closing a socket that has unread input resets the connection, which could destroy the last reply.
            self._transport.resume_reading()
            self._transport.write_eof()
        self._timer = self._loop.call_later(_LINGER_SECONDS, self._abort_if_stalled, self._unread_bytes())

    def _unread_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    def _abort_if_stalled(self, earlier_bytes: int | None) -> None:
        unread = self._unread_bytes()
        if unread and unread != earlier_bytes:
            self._timer = self._loop.call_later(STALL_SECONDS, self._abort_if_stalled, unread)
            return
        if unread:
            structlog.get_logger().warning(
                "redis_client_stalled", unread_bytes=unread, advice="read the replies, or send shorter pipelines"
            )
        self.abort()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
