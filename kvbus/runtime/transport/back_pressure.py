"""Back-pressure on clients that send requests faster than the node can take them from ZeroMQ (Linux only).

ZeroMQ accepts all incoming data and can neither pause nor close a single connection (see sockets.py), so the node asks
the kernel to pause it (see kernel_connections.py). On other operating systems, clients are not throttled.
"""

import sys
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from ctypes import CDLL, c_long
from dataclasses import dataclass
from math import inf
from threading import Lock, Thread
from time import monotonic, sleep, thread_time

import zmq

from kvbus.node.flow_control.request_queue import MAX_BYTES, RequestQueue
from kvbus.runtime.memory import resident_meter
from kvbus.runtime.transport.kernel_connections import (
    MAX_WINDOW_BYTES,
    Connection,
    prepare_port,
    received_bytes_by_descriptor,
)

MAX_UNREAD_BYTES = 32 << 20
"""The most bytes that all clients together may send while the event loop does not empty the client socket.

The free space of the request queue takes its place if that is larger, so a burst that has room is not paused.
"""
PAUSE_SECONDS = 0.5
"""How long a client stays paused after the event loop has last taken a request of its flood.
"""
_REPORT_SECONDS = 0.2
"""The interval between the reports to a paused client. Its pings wait behind its data, so they get no answer."""
_POLL_SECONDS = 0.02
_ALERT_POLL_SECONDS, _ALERT_SECONDS = 0.002, 5.0
"""Clients that have reached the limit will do so again, so the thread then polls more often and always counts."""
_LASTING_SECONDS = 1.0
"""The lower limit prolongs that time only if its pauses follow each other for this long without a gap.

A single batch can reach that limit, so an ordinary load would otherwise keep the engine's caches empty for ever.
"""
_ALERT_BYTES, _ALERT_QUEUE_BYTES = 8 << 20, MAX_BYTES // 2
"""The limit and the request queue's capacity during that time.

Both are lower, because ZeroMQ also holds a part of each such client's next request.
"""
_FLOOD_BYTES = 192 << 20
"""The memory that requests can take during that time, in ZeroMQ and in the request queue."""
_SURGE_BYTES, _SURGE_SECONDS = 8 << 20, 0.2
"""If the process grows by this much between two polls, the thread polls often and always counts for this long.

On a fast link, the usual interval would let a hundred megabytes arrive before the first pause.
"""
_TURN_SECONDS = 1.0
"""A client that has been paused for this long need not wait for its turn, so a full queue cannot starve it."""
_POLL_COST_FACTOR = 10
"""With thousands of connections, the interval between two polls grows to this multiple of a poll's CPU time."""
_CLOCK_PROCESS_CPUTIME_ID = 2
_libc = CDLL(None)


@dataclass(slots=True)
class _Throttle:
    """One paused client.

    Attributes:
        until: The end of the pause, unless the client's turn comes earlier.
        allowed_bytes: The bytes that the connection had received when the pause began, and the window that was open.
    """

    connection: Connection
    paused_at: float
    until: float
    allowed_bytes: int

    def enforce(self) -> None:
        """Keep the connection paused, and drop its packets if data still arrives."""
        self.connection.pause()
        if self.connection.received_bytes() > self.allowed_bytes:
            self.connection.drop_packets()


class BackPressure:
    """Bounds the bytes that wait in ZeroMQ's queue, by pausing clients until the event loop has caught up.

    A thread does this, because an overloaded loop polls too rarely, and a loop that is waiting for the disk does not
    poll at all. It pauses a client for two reasons:

    - All clients together have sent too many bytes, and this client has sent more than a small share of them.
    - The loop has reported a flood of requests, whose number matters more than their bytes. This pause also ends when
      the reports stop.

    Attributes:
        has_drained: The event loop sets this whenever it finds the socket empty, and the thread resets it.
        socket_lock: The event loop holds this while it uses the client socket. While the loop is blocked elsewhere, the
            thread uses the socket to keep the connections of paused clients alive.
        pauses_total: The number of pauses so far.
    """

    def __init__(self, queue: RequestQueue, send_report: Callable[[int], None]) -> None:
        self.has_drained = True
        self.socket_lock = Lock()
        self.pauses_total = 0
        self._send_report, self._reported_at = send_report, -inf
        self._queue, self._resident_bytes = queue, resident_meter()
        self._is_running = False
        self._port = 0
        # The descriptors of the clients that the loop has reported.
        self._reports: deque[int] = deque()
        self._alert_until = -inf
        # Only the thread uses the other fields. Their keys are ZeroMQ's descriptors.
        self._throttles: dict[int, _Throttle] = {}
        self._received: dict[int, int] | None = None
        self._unread: Counter[int] = Counter()
        self._pausing_since = inf
        # The queue's free space when the count began. The requests that have entered the queue since are in the count.
        self._room_bytes = queue.free_bytes()

    def start(self, port: int, highest_descriptor: Callable[[], int], report_memory: Callable[[int], None]) -> None:
        """Begin to watch the connections on ``port``.

        Args:
            port: The client port.
            highest_descriptor: Returns the highest descriptor of any connection so far.
            report_memory: The thread calls this with the size of the process whenever it has measured that.

        Raises:
            OSError: The kernel cannot pause connections.
        """
        if sys.platform == "linux":
            prepare_port(port)
            self._port, self._is_running = port, True
            arguments = highest_descriptor, report_memory
            Thread(target=self._run, args=arguments, name="back-pressure", daemon=True).start()

    def stop(self) -> None:
        """Let the thread resume all clients and exit. It no longer uses the socket after this call."""
        with self.socket_lock:
            self._is_running = False

    def keep_alive(self, interval_seconds: float = _REPORT_SECONDS) -> None:
        """Send the paused clients a sign of life if one is due. The caller must hold ``socket_lock``."""
        if self._throttles and self._is_running and monotonic() >= self._reported_at + interval_seconds:
            self._reported_at = monotonic()
            for descriptor in list(self._throttles):
                self._send_report(descriptor)

    def flood_bytes(self, now: float) -> int:
        """Return the memory to set aside for requests, which is 0 unless clients have recently sent too many bytes."""
        return _FLOOD_BYTES if now < self._alert_until else 0

    def throttle(self, message: zmq.Frame) -> None:
        """Pause the client that sent ``message``."""
        if self._is_running:
            # A connection that was reset early has no descriptor.
            with suppress(zmq.ZMQError):
                self._reports.append(int(message.get(zmq.SRCFD)))

    def _run(self, highest_descriptor: Callable[[], int], report_memory: Callable[[int], None]) -> None:
        resident_bytes, surge_until = self._resident_bytes(), -inf
        while self._is_running:
            started_at, has_drained, is_alert = thread_time(), self.has_drained, monotonic() < self._alert_until
            # Reading the size releases the GIL, which would delay the pauses of an alert.
            if not is_alert:
                previous_bytes, resident_bytes = resident_bytes, self._resident_bytes()
                report_memory(resident_bytes)
                if resident_bytes > previous_bytes + _SURGE_BYTES:
                    surge_until = monotonic() + _SURGE_SECONDS
            is_watching = is_alert or monotonic() < surge_until
            self._queue.max_bytes = _ALERT_QUEUE_BYTES if is_alert else MAX_BYTES
            if has_drained:
                self._start_round()
            if is_watching or self._throttles or not has_drained:
                self._apply_reports()
                self._limit_unread_bytes(received_bytes_by_descriptor(self._port, highest_descriptor()))
                self._poll_throttles()
                # A send can consume the notification of new requests, so the thread steps in only if the loop is late.
                if self._throttles and self.socket_lock.acquire(blocking=False):
                    try:
                        self.keep_alive(2 * _REPORT_SECONDS)
                    finally:
                        self.socket_lock.release()
            seconds = _ALERT_POLL_SECONDS if is_watching else _POLL_SECONDS
            seconds = max(seconds, (thread_time() - started_at) * _POLL_COST_FACTOR)
            # Receiving costs CPU time, so a process that uses none needs no poll, and an idle node is never woken.
            if self._throttles or not _sleep_for_cpu_time(seconds):
                sleep(seconds)
        for descriptor in list(self._throttles):
            self._release(descriptor)

    def _apply_reports(self) -> None:
        while self._reports:
            if throttle := self._throttle_of(self._reports.popleft()):
                throttle.until = max(throttle.until, monotonic() + PAUSE_SECONDS)

    def _limit_unread_bytes(self, received: dict[int, int]) -> None:
        for each in self._throttles.values():
            received.pop(each.connection.descriptor, None)
        before, self._received = self._received, received
        if before is None:
            return
        for descriptor, total in received.items():
            earlier = before.get(descriptor, 0)
            if total < earlier:
                # The descriptor belongs to a new connection.
                self._release(descriptor)
                earlier = 0
            self._unread[descriptor] += total - earlier
        now, usual_limit = monotonic(), max(MAX_UNREAD_BYTES, self._room_bytes)
        limit = _ALERT_BYTES if now < self._alert_until else usual_limit
        if self._unread.total() <= limit:
            return
        self._pausing_since = min(self._pausing_since, now)
        if self._unread.total() > usual_limit or now >= self._pausing_since + _LASTING_SECONDS:
            self._alert_until = now + _ALERT_SECONDS
        # The clients that continue hold at most half of the limit together.
        light_bytes = limit / (2 * len(self._unread))
        for descriptor in received:
            if self._unread[descriptor] > light_bytes and (throttle := self._throttle_of(descriptor)):
                throttle.until = inf

    def _poll_throttles(self) -> None:
        now = monotonic()
        for descriptor, throttle in list(self._throttles.items()):
            if now < throttle.until:
                throttle.enforce()
            else:
                self._release(descriptor)

    def _throttle_of(self, descriptor: int) -> _Throttle | None:
        """Return a connection's throttle, which may be new, or None if the connection has closed."""
        if descriptor in self._throttles:
            return self._throttles[descriptor]
        connection = Connection(descriptor)
        if not connection.has_port(self._port):
            connection.close()
            return None
        if not self._throttles:
            self._reported_at = monotonic()
        self.pauses_total += 1
        throttle = _Throttle(connection, monotonic(), -inf, connection.received_bytes() + MAX_WINDOW_BYTES)
        return self._throttles.setdefault(descriptor, throttle)

    def _release(self, descriptor: int) -> None:
        if throttle := self._throttles.pop(descriptor, None):
            throttle.connection.resume()
            throttle.connection.close()

    def _start_round(self) -> None:
        """Begin a new count after the loop has emptied the socket, and resume the client that has waited longest.

        If all clients resumed together, or while the queue is more than half full, the node would spend its time and
        memory on requests that it must refuse.
        """
        if not self._throttles and self._unread.total() <= _ALERT_BYTES:
            self._pausing_since = inf
        self.has_drained, self._received, self._room_bytes = False, None, self._queue.free_bytes()
        self._reports.clear()
        self._unread.clear()
        overdue_at, has_room = monotonic() - _TURN_SECONDS, 2 * self._room_bytes >= self._queue.max_bytes
        for position, (descriptor, throttle) in enumerate(list(self._throttles.items())):
            if (has_room and not position) or throttle.paused_at <= overdue_at:
                self._release(descriptor)


def _sleep_for_cpu_time(seconds: float) -> bool:
    """Sleep until this process has used more CPU time. Return False if the kernel has not waited."""
    duration = (c_long * 2)(int(seconds), int(seconds % 1 * 1e9))
    return not _libc.clock_nanosleep(_CLOCK_PROCESS_CPUTIME_ID, 0, duration, None)
