"""The asyncio client's operation classes, and the futures that it returns to callers."""

import asyncio
from collections.abc import Coroutine, Sequence
from types import TracebackType
from typing import Any, NoReturn

from kvbus.client.api.operation import Operation
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError


class _SteppableFuture[T](asyncio.Future[T]):
    """A future with the methods that a task uses to drive a coroutine."""

    __slots__ = ()

    def send(self, _: None, /) -> Any:
        """Yield the future while it is pending, or raise ``StopIteration`` with its result as a coroutine does."""
        return next(self.__await__())

    def throw(
        self,
        kind: type[BaseException] | BaseException,
        error: BaseException | object = None,
        traceback: TracebackType | None = None,
        /,
    ) -> NoReturn:
        """Raise the operation's error or the task's cancellation. After a cancellation, the reply is discarded."""
        self.cancel()
        raise error if isinstance(error, BaseException) else kind


# Typed as Any, because type checkers assume that an object's class never changes.
_FUTURE_ONLY: Any = _SteppableFuture


class ReplyFuture[T](_SteppableFuture[T], Coroutine[Any, Any, T]):
    """The future of one operation. It is also a coroutine, so ``asyncio.create_task`` and task groups accept it.

    ``asyncio.wait`` rejects futures that are also coroutines. Both ``wait`` and ``gather`` hash their arguments before
    they check them, so ``__hash__`` turns the object into a plain future. No fixed type can serve both ``wait`` and
    ``create_task``, because they require opposite results from ``asyncio.iscoroutine``.
    """

    __slots__ = ()

    def close(self) -> None:
        """Cancel the future and discard the reply."""
        self.cancel()

    def __hash__(self) -> int:
        self.__class__ = _FUTURE_ONLY
        return hash(self)


class FutureOperation(Operation):
    """An operation that has its own future."""

    __slots__ = ("caller", "future")

    future: asyncio.Future[Outcome]

    def settle(self, outcome: Outcome) -> None:
        """Resolve the future, unless the caller has cancelled it."""
        try:
            if isinstance(outcome, ClientError):
                self.outcome = outcome
                self.future.set_exception(outcome)
            else:
                self.future.set_result(outcome)
        except asyncio.InvalidStateError:
            return


class PendingBatch:
    """A batch of operations that share one future, which is resolved when ``remaining`` reaches zero."""

    __slots__ = ("future", "remaining")

    def __init__(self, future: asyncio.Future[None], remaining: int) -> None:
        self.future = future
        self.remaining = remaining


class BatchOperation(Operation):
    """An operation that belongs to a batch with a shared future."""

    __slots__ = ("batch", "caller")

    batch: PendingBatch

    def settle(self, outcome: Outcome) -> None:
        """Store the outcome, and wake the caller if this was the last operation of the batch."""
        self.outcome = outcome
        batch = self.batch
        batch.remaining -= 1
        if not batch.remaining and not batch.future.done():
            batch.future.set_result(None)


def shared_future(loop: asyncio.AbstractEventLoop, operations: Sequence[BatchOperation]) -> asyncio.Future[None]:
    """Return a future that completes when all of ``operations`` have an outcome."""
    batch = PendingBatch(loop.create_future(), len(operations))
    for operation in operations:
        operation.batch = batch
    return batch.future
