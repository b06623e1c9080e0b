"""``add_reader`` for an event loop that lacks it, such as the default loop of Windows."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from socket import socket, socketpair
from threading import Event, Lock, Thread

from kvbus.client.sync.read_poller import POLLIN, open_poller

_CLOSED_CHECK_SECONDS = 1.0
"""How soon the thread notices that the loop has closed, if the client was never closed."""


class ReaderThread:
    """Waits for descriptors in a thread, and runs their callbacks in the event loop.

    The thread only waits, so all sockets still belong to the loop's thread. It runs while there are descriptors.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: dict[int, Callable[[], object]] = {}
        # The lock guards the callbacks and the socket that wakes the thread, which is None without a thread.
        self._lock = Lock()
        self._waker: socket | None = None

    def add_reader(self, descriptor: int, callback: Callable[..., object], *arguments: object) -> None:
        """Call ``callback`` in the loop whenever ``descriptor`` is readable, and sometimes when it is not."""
        with self._lock:
            self._callbacks[descriptor] = partial(callback, *arguments)
            if self._waker is None:
                self._waker, woken = socketpair()
                self._waker.setblocking(False)
                Thread(target=self._run, args=(self._waker, woken), name="kvbus-readers", daemon=True).start()
            self._wake()

    def remove_reader(self, descriptor: int) -> None:
        with self._lock:
            self._callbacks.pop(descriptor, None)
            self._wake()

    def _wake(self) -> None:
        if self._waker is not None:
            with suppress(BlockingIOError):
                self._waker.send(b"\0")

    def _run(self, waker: socket, woken: socket) -> None:
        woken.setblocking(False)
        with waker, woken:
            while descriptors := self._descriptors_or_end():
                poller = open_poller()
                for descriptor in (*descriptors, woken.fileno()):
                    poller.register(descriptor, POLLIN)
                ready = [descriptor for descriptor, _ in poller.poll(_CLOSED_CHECK_SECONDS * 1000)]
                if woken.fileno() in ready:
                    ready.remove(woken.fileno())
                    with suppress(BlockingIOError):
                        woken.recv(4096)
                if ready:
                    self._hand_over(ready)

    def _descriptors_or_end(self) -> list[int]:
        with self._lock:
            descriptors = [] if self._loop.is_closed() else list(self._callbacks)
            if not descriptors:
                self._waker = None
            return descriptors

    def _hand_over(self, ready: list[int]) -> None:
        """Wait until the loop has run the callbacks, because the descriptors stay readable until then."""
        done = Event()
        # The loop may have closed in the meantime.
        with suppress(RuntimeError):
            for descriptor in ready:
                self._loop.call_soon_threadsafe(self._call, descriptor)
            self._loop.call_soon_threadsafe(done.set)
            while not done.wait(_CLOSED_CHECK_SECONDS) and self._callbacks and not self._loop.is_closed():
                pass

    def _call(self, descriptor: int) -> None:
        if (callback := self._callbacks.get(descriptor)) is not None:
            callback()
