"""The leader/followers pattern for threads that share a client: one thread polls the network for all."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Lock, get_ident

from kvbus.client.api.operation import Operation

_RECHECK_SECONDS = 1.0


class Call:
    """The operations that one thread is waiting for."""

    __slots__ = ("_notified", "_operations", "_settled", "_wakeups", "has_ended", "is_submitted")

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._settled = 0
        self._notified = False
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self.has_ended = False
        """Set by the calling thread when it leaves the call, even after an exception."""
        self.is_submitted = False
        """Set once all of the operations have been submitted to the state machine."""

    def is_complete(self) -> bool:
        """Return whether all operations have an outcome. Any thread may call this method."""
        operations, settled = self._operations, self._settled
        if len(operations) == 1:
            return operations[0].outcome is not None
        while settled < len(operations) and operations[settled].outcome is not None:
            settled += 1
        self._settled = settled
        return settled == len(operations)

    def unsettled(self) -> list[Operation]:
        """Return the operations that have no outcome."""
        return [operation for operation in self._operations if operation.outcome is None]

    def notify_if_complete(self, returning: set[Call]) -> None:
        """Wake the calling thread if all operations have an outcome, and add this call to ``returning``.

        The thread is notified only once.
        """
        if not self._notified and self.is_complete():
            self._notified = True
            # A condition may become false again, so its thread is not sure to return.
            if self._operations:
                returning.add(self)
                if self.has_ended:
                    returning.discard(self)
            self.wake()

    def wake(self) -> None:
        """Wake the calling thread, so that it checks its state again."""
        self._wakeups.put(None)

    def wait(self) -> None:
        """Wait for a wake-up. The wait times out, because a signal may interrupt the thread that should send it."""
        with suppress(Empty):
            self._wakeups.get(timeout=_RECHECK_SECONDS)


class ConditionCall(Call):
    """A call that waits for a condition instead of operations, for example for the next change of a watch."""

    __slots__ = ("_condition",)

    def __init__(self, condition: Callable[[], bool]) -> None:
        super().__init__(())
        self._condition = condition

    def is_complete(self) -> bool:
        """Return whether the condition holds. Any thread may call this method."""
        return self._condition()


class SharedPoller:
    """The active calls of the threads in one process.

    ``lock`` guards the client's state and sockets. No thread waits for the network while it holds the lock. One of the
    waiting threads is the leader. Only the leader polls the network, and it wakes the other threads when their replies
    have arrived.

    One reply often wakes several threads, which then run one after another and issue their next calls. If each sent
    its own request, the nodes would get no batches. A thread therefore leaves its operations queued while others are
    returning, and the last of those sends them all. The leader's next poll does so at the latest.

    Attributes:
        returning: The complete calls whose threads have been woken, but have not run yet.
        has_unsent: Whether a thread has left its operations queued.
    """

    def __init__(self) -> None:
        self.lock = Lock()
        self._election = Lock()
        self._calls: dict[int, Call] = {}
        self._leader: Call | None = None
        self.returning: set[Call] = set()
        self.has_unsent = False

    @property
    def is_nested(self) -> bool:
        """Whether this thread is already in a call, which happens when a signal handler uses the client."""
        call = self._calls.get(get_ident())
        return call is not None and not call.has_ended

    def enter(self, call: Call) -> None:
        """Register the current thread's call."""
        self._calls[get_ident()] = call

    def leave(self) -> None:
        """Unregister the current thread's call. If no leader remains, wake another thread to take over."""
        call = self._calls.pop(get_ident(), None)
        if self.returning and call is not None:
            self.returning.discard(call)
        with self._election:
            if self._leader is call:
                self._leader = None
        if self._calls and self._leader is None:
            for other in list(self._calls.values()):
                if not (other.has_ended or other.is_complete()):
                    other.wake()
                    break

    def postpone_sending(self) -> bool:
        """Return whether a returning thread will send the queued operations."""
        # The flag is set first, because that thread reads it after it has left ``returning``.
        self.has_unsent = True
        return bool(self.returning)

    def must_send(self, call: Call) -> bool:
        """Record that the thread of a complete call runs, and return whether it must send for the other threads."""
        self.returning.discard(call)
        return self.has_unsent and not self.returning

    def try_lead(self, call: Call) -> bool:
        """Make ``call`` the leader if there is none, and return whether it is the leader."""
        leader = self._leader
        if leader is None or leader.has_ended:
            with self._election:
                if self._leader is leader:
                    self._leader = call
        return self._leader is call

    def in_flight(self) -> list[Operation]:
        """Return the submitted operations that threads are still waiting for. The caller must hold the lock."""
        calls = [call for call in list(self._calls.values()) if call.is_submitted and not call.has_ended]
        return [operation for call in calls for operation in call.unsettled()]

    def notify_completed(self) -> None:
        """Wake the threads whose operations are all complete."""
        if len(self._calls) > 1:
            for call in list(self._calls.values()):
                call.notify_if_complete(self.returning)
