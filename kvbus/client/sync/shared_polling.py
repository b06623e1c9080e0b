"""Threads that share a client: one waits for the network on behalf of all (the pattern "leader and followers")."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Lock, get_ident

from kvbus.client.api.operation import Operation

_LOOK_SECONDS = 1.0


class Call:
    """What one thread waits for."""

    __slots__ = ("_news", "_operations", "_settled", "_told", "has_ended", "is_under_way")

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._settled = 0
        self._told = False
        self._news: SimpleQueue[None] = SimpleQueue()
        self.has_ended = False
        """Set by whoever makes the call when it leaves, whatever happened."""
        self.is_under_way = False
        """Set once the client has all of its operations."""

    def is_over(self) -> bool:
        """Tell whether all operations are settled; any thread may ask."""
        operations, settled = self._operations, self._settled
        while settled < len(operations) and operations[settled].outcome is not None:
            settled += 1
        self._settled = settled
        return settled == len(operations)

    def unsettled(self) -> list[Operation]:
        """Return the operations that have no outcome."""
        return [operation for operation in self._operations if operation.outcome is None]

    def tell(self) -> None:
        """Wake its thread, once, if all is settled."""
        if not self._told and self.is_over():
            self._told = True
            self.wake()

    def wake(self) -> None:
        """Have its thread look."""
        self._news.put(None)

    def wait(self) -> None:
        """Wait until there is something to look at; not for ever, since a signal's handler may have cut a wake-up."""
        with suppress(Empty):
            self._news.get(timeout=_LOOK_SECONDS)


class Turns:
    """The calls that the threads of one process are in.

    ``lock`` guards the client's state and sockets; nobody waits for the network while it is held. Of the threads that
    wait for replies one leads: it alone waits for the network, and tells the others when theirs have come.
    """

    def __init__(self) -> None:
        self.lock = Lock()
        self._election = Lock()
        self._calls: dict[int, Call] = {}
        self._leader: Call | None = None

    @property
    def is_nested(self) -> bool:
        """Whether this thread is in a call already: a signal came, and its handler uses the client, too."""
        call = self._calls.get(get_ident())
        return call is not None and not call.has_ended

    def enter(self, call: Call) -> None:
        """Begin a call."""
        self._calls[get_ident()] = call

    def leave(self) -> None:
        """End a call; if nobody leads, have another one do it."""
        call = self._calls.pop(get_ident(), None)
        with self._election:
            if self._leader is call:
                self._leader = None
        if self._calls and self._leader is None:
            for other in list(self._calls.values()):
                if not (other.has_ended or other.is_over()):
                    other.wake()
                    break

    def leads(self, call: Call) -> bool:
        """Tell whether this call leads; it does from here on if no other one does."""
        leader = self._leader
        if leader is None or leader.has_ended:
            with self._election:
                if self._leader is leader:
                    self._leader = call
        return self._leader is call

    def under_way(self) -> list[Operation]:
        """Return what threads wait for and the client has taken; the lock is held."""
        calls = [call for call in list(self._calls.values()) if call.is_under_way and not call.has_ended]
        return [operation for call in calls for operation in call.unsettled()]

    def tell(self) -> None:
        """Wake the threads that have all that they wait for."""
        if len(self._calls) > 1:
            for call in list(self._calls.values()):
                call.tell()
