"""Non-blocking DNS resolution.

libzmq resolves names on its I/O thread at each reconnect, so one unresponsive name server blocks all sockets of the
process. kvbus therefore resolves names in separate threads and connects sockets to numeric addresses.
"""

from _thread import start_new_thread
from collections.abc import Callable, Sequence
from math import inf
from queue import Empty, SimpleQueue
from socket import SOCK_STREAM, getaddrinfo

from kvbus.core.addresses import join_address, split_address

_LOOK_UP_SECONDS = 3.0
# The maximum number of concurrent lookups of one host. Lookups may overlap because an unanswered lookup takes up to a
# minute, whereas a new lookup may succeed immediately.
_MAX_OPEN_LOOKUPS = 20

Resolve = Callable[[str], Sequence[str]]


def resolve(host: str) -> list[str]:
    """Return the numeric addresses of a host, the preferred one first."""
    return list(dict.fromkeys(str(info[4][0]) for info in getaddrinfo(host, None, type=SOCK_STREAM)))


def is_same_endpoint(one: str, other: str) -> bool:
    """Return whether two addresses of the form ``tcp://host:port`` have the same port and share a numeric address."""
    (host, port), (other_host, other_port) = split_address(one), split_address(other)
    try:
        return port == other_port and not set(resolve(host)).isdisjoint(resolve(other_host))
    except OSError, UnicodeError:
        return False


class Resolver:
    """Resolves host names, with one thread per lookup, and caches the newest result.

    The threads are daemons, so they do not delay the exit of the process. Starting a thread can fail, for example
    during interpreter shutdown. If ``may_wait`` is true, the lookup then runs in the calling thread.
    """

    def __init__(self, resolve: Resolve = resolve, *, may_wait: bool = False) -> None:
        self._resolve = resolve
        self._may_wait = may_wait
        self._started_at: dict[str, float] = {}
        self._open: dict[str, int] = {}
        self._done: SimpleQueue[tuple[str, float, Sequence[str], str]] = SimpleQueue()
        self._answers: dict[str, tuple[float, Sequence[str]]] = {}
        self._failures: dict[str, str] = {}

    def look_up(self, host: str, now: float) -> None:
        """Start resolving ``host``, unless a lookup started recently or too many are in progress."""
        if now - self._started_at.get(host, -inf) < _LOOK_UP_SECONDS or self._open.get(host, 0) >= _MAX_OPEN_LOOKUPS:
            return
        self._started_at[host] = now
        self._open[host] = self._open.get(host, 0) + 1
        try:
            # ``Thread.start`` takes locks that stay taken if a signal handler interrupts a reconnecting client.
            start_new_thread(self._run, (host, now))
        except RuntimeError:
            if self._may_wait:
                self._run(host, now)
            else:
                # Skip this lookup. A later call tries again to start a thread.
                self._open[host] -= 1

    def may_have_changed(self, host: str) -> None:
        """Allow the next ``look_up`` to start immediately."""
        self._started_at.pop(host, None)

    def addresses(self, host: str) -> Sequence[str]:
        """Return the addresses from the most recent successful lookup."""
        try:
            while True:
                name, started_at, resolved, failure = self._done.get_nowait()
                self._open[name] -= 1
                self._failures[name] = failure
                if resolved and started_at >= self._answers.get(name, (-inf, ()))[0]:
                    self._answers[name] = started_at, resolved
        except Empty:
            return self._answers.get(host, (-inf, ()))[1]

    def endpoints(self, host: str, port: str) -> list[str]:
        """Return the addresses of ``host`` in ZeroMQ's form, with ``port``."""
        return [f"tcp://{join_address(each, port)}" for each in self.addresses(host)]

    def failure(self, host: str) -> str:
        """Return the error of the last completed lookup, or an empty string if it succeeded or none has completed."""
        return self._failures.get(host, "")

    def _run(self, host: str, now: float) -> None:
        resolved: Sequence[str] = ()
        failure = ""
        try:
            resolved = self._resolve(host)
        except (OSError, UnicodeError) as error:
            # Record the failure, but keep the addresses from the last successful lookup.
            failure = getattr(error, "strerror", None) or str(error)
        finally:
            self._done.put((host, now, resolved, failure))
