"""Notifications for a service manager such as systemd: readiness, shutdown and the watchdog's keep-alive pings.

Source: sd_notify(3), sd_watchdog_enabled(3).
"""

import asyncio
import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from threading import Event, Thread, get_ident

from kvbus.runtime.thread_stack import modules_on_stack

_CHECKS_PER_TIMEOUT = 12
_DISK_MODULES = ("kvbus.runtime.disk.", "kvbus.runtime.resources")
"""The prefixes of the modules through which a serving node accesses its data directory."""
_MAX_WAITING_CPU_SHARE = 0.1
"""A thread that uses more of a CPU is not waiting for the disk. It may be reading cached files in an endless loop."""


class ServiceManager:
    """The connection to the service manager that ``environ`` names. Without one, the methods do nothing."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        address = environ.get("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        # The socket stays open, because an overloaded node may have no file descriptor left for a new one.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) if address.startswith(("/", "@")) else None
        self._check_seconds = watchdog_seconds(environ) / _CHECKS_PER_TIMEOUT
        self._liveness = Liveness()
        self._closed = Event()
        self._thread: Thread | None = None

    def notify_ready(self) -> None:
        """Report that the node is serving. The watchdog starts only now, so log recovery may take any time."""
        self._send(b"READY=1")
        if self._socket is not None and self._check_seconds:
            self._beat()
            # A thread sends the pings, because a slow disk can block the event loop for longer than the timeout.
            self._thread = Thread(target=self._ping_while_alive, args=(get_ident(),), name="watchdog", daemon=True)
            self._thread.start()

    def notify_stopping(self) -> None:
        """Report that the node is stopping. From now on, the stop timeout applies instead of the watchdog."""
        # The pings continue, because a ping that arrives after the stop signal restarts systemd's watchdog timer.
        self._liveness.is_stopping = True
        self._send(b"STOPPING=1")

    def close(self) -> None:
        """Stop the pings and close the socket."""
        self._closed.set()
        if self._thread is not None:
            self._thread.join()
        if self._socket is not None:
            self._socket.close()

    def _beat(self) -> None:
        self._liveness.record_beat()
        asyncio.get_running_loop().call_later(self._check_seconds, self._beat)

    def _ping_while_alive(self, loop_thread: int) -> None:
        cpu_clock = time.pthread_getcpuclockid(loop_thread)
        cpu_seconds = time.clock_gettime(cpu_clock)
        while not self._closed.wait(self._check_seconds):
            previous_seconds, cpu_seconds = cpu_seconds, time.clock_gettime(cpu_clock)
            if self._liveness.check(loop_thread, cpu_share=(cpu_seconds - previous_seconds) / self._check_seconds):
                self._send(b"WATCHDOG=1")

    def _send(self, message: bytes) -> None:
        if self._socket is not None:
            # A notification that cannot be delivered must not stop the node.
            with suppress(OSError):
                self._socket.sendto(message, self._address)


class Liveness:
    """Distinguishes an event loop that hangs from one that is busy, stopping or waiting for the disk."""

    def __init__(self) -> None:
        self.is_stopping = False
        # Only the event loop writes the first counter, and only the checking thread writes the second.
        self._beats = self._checked_beats = 0

    def record_beat(self) -> None:
        """Record that the event loop has run a timer, however late."""
        self._beats += 1

    def check(self, loop_thread: int, *, cpu_share: float) -> bool:
        """Return whether the loop is alive. ``cpu_share`` is its thread's CPU usage since the previous check."""
        previous_beats, self._checked_beats = self._checked_beats, self._beats
        if self.is_stopping or self._checked_beats != previous_beats:
            return True
        return cpu_share < _MAX_WAITING_CPU_SHARE and _is_in_disk_call(loop_thread)


def watchdog_seconds(environ: Mapping[str, str]) -> float:
    """Return the watchdog's timeout, or 0 if the service manager expects no pings from this process."""
    microseconds, pid = environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(microseconds) / 1e6 if microseconds.isdecimal() and environ.get("WATCHDOG_PID", pid) == pid else 0.0


def _is_in_disk_call(thread: int) -> bool:
    # Inspecting the stack adds no cost to reads and writes, unlike a flag that each of them would have to set.
    return any(module.startswith(_DISK_MODULES) for module in modules_on_stack(thread))
