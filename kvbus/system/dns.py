"""Looks host names up where nobody has to wait for it.

libzmq does it on its I/O thread, at each reconnect: one name server that does not answer stops all sockets of the
process. So names are looked up in threads of their own, and sockets connect to numeric addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from queue import Empty, SimpleQueue
from socket import SOCK_STREAM, getaddrinfo
from threading import Thread

_LOOK_UP_SECONDS = 3.0
# A lookup that no name server answers takes up to a minute, and the next one may be answered at once.
_MAX_OPEN_LOOKUPS = 20

Resolve = Callable[[str], Sequence[str]]


def resolve(host: str) -> list[str]:
    """Return the numeric addresses of a host, the preferred one first."""
    return list(dict.fromkeys(str(found[4][0]) for found in getaddrinfo(host, None, type=SOCK_STREAM)))


class HostNames:
    """Looks names up, each time in a thread of its own, and keeps the newest answer.

    The threads are daemons: a process ends without them. ``may_wait``: where the process may have no more threads, as
    at its end, the caller's own looks the name up.
    """

    def __init__(self, resolve: Resolve = resolve, *, may_wait: bool = False) -> None:
        self._resolve = resolve
        self._may_wait = may_wait
        self._asked_at: dict[str, float] = {}
        self._open: dict[str, int] = {}
        self._done: SimpleQueue[tuple[str, float, Sequence[str], str]] = SimpleQueue()
        self._answers: dict[str, tuple[float, Sequence[str]]] = {}
        self._failures: dict[str, str] = {}

    def look_up(self, host: str, now: float) -> None:
        """Begin to look ``host`` up, unless that was begun a moment ago."""
        if now - self._asked_at.get(host, -inf) < _LOOK_UP_SECONDS or self._open.get(host, 0) >= _MAX_OPEN_LOOKUPS:
            return
        self._asked_at[host] = now
        self._open[host] = self._open.get(host, 0) + 1
        try:
            Thread(target=self._run, args=(host, now), name=f"lookup of {host}", daemon=True).start()
        except RuntimeError:
            if self._may_wait:
                self._run(host, now)
            else:
                # The next lookup tries again.
                self._open[host] -= 1

    def may_have_changed(self, host: str) -> None:
        """Let the next ``look_up`` begin at once."""
        self._asked_at.pop(host, None)

    def addresses(self, host: str) -> Sequence[str]:
        """Return the addresses of the last lookup that found some."""
        try:
            while True:
                name, asked_at, found, failure = self._done.get_nowait()
                self._open[name] -= 1
                self._failures[name] = failure
                if found and asked_at >= self._answers.get(name, (-inf, ()))[0]:
                    self._answers[name] = asked_at, found
        except Empty:
            return self._answers.get(host, (-inf, ()))[1]

    def endpoints(self, host: str, port: str) -> list[str]:
        """Return the addresses of ``host`` in ZeroMQ's form, with ``port``."""
        return [f"tcp://{f'[{each}]' if ':' in each else each}:{port}" for each in self.addresses(host)]

    def failure(self, host: str) -> str:
        """Return why the last lookup that ended found nothing; empty if it did, or if none has ended."""
        return self._failures.get(host, "")

    def _run(self, host: str, now: float) -> None:
        found: Sequence[str] = ()
        failure = ""
        try:
            found = self._resolve(host)
        except (OSError, UnicodeError) as error:
            # It has no address now. That is no reason to leave the one that it had.
            failure = getattr(error, "strerror", None) or str(error)
        finally:
            self._done.put((host, now, found, failure))
