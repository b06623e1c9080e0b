"""The asyncio client's operations, and the futures that callers get for them."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, NoReturn, TypeVar

from kvbus.client.api.operation import Operation
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError

T = TypeVar("T")


class _Steps(asyncio.Future[T]):
    """A future with the methods through which a task runs a coroutine."""

    __slots__ = ()

    def send(self, _: None, /) -> Any:
        """Wait for the result, or return it as a coroutine does."""
        return next(self.__await__())

    def throw(
        self,
        kind: type[BaseException] | BaseException,
        error: BaseException | object = None,
        traceback: TracebackType | None = None,
        /,
    ) -> NoReturn:
        """End with an error: that of the operation, or the task was cancelled, and then nobody waits for the reply."""
        self.cancel()
        raise error if isinstance(error, BaseException) else kind


# Type checkers take an object's class for fixed.
_FUTURE_ONLY: Any = _Steps


class ReplyFuture(_Steps[T], Coroutine[Any, Any, T]):
    """The future of one operation, which ``asyncio.create_task`` and task groups take as well: they want coroutines.

    ``asyncio.wait`` takes futures, but none that is a coroutine, too. It puts them into a set before it looks, and so
    does ``gather``: what has a place in a set is a future only.
    """

    __slots__ = ()

    def close(self) -> None:
        """Give the reply up."""
        self.cancel()

    def __hash__(self) -> int:
        self.__class__ = _FUTURE_ONLY
        return hash(self)


class Awaited(Operation):
    """An operation with a future of its own."""

    __slots__ = ("future",)

    future: asyncio.Future[Outcome]

    def settle(self, outcome: Outcome) -> None:
        """Resolve the future, unless its owner cancelled it."""
        try:
            if isinstance(outcome, ClientError):
                self.future.set_exception(outcome)
            else:
                self.future.set_result(outcome)
        except asyncio.InvalidStateError:
            return


class Gathering:
    """Many operations with one future, which is resolved when ``left`` of them have become none."""

    __slots__ = ("future", "left")

    def __init__(self, future: asyncio.Future[None], left: int) -> None:
        self.future = future
        self.left = left


class Gathered(Operation):
    """An operation of a gathering."""

    __slots__ = ("gathering",)

    gathering: Gathering

    def settle(self, outcome: Outcome) -> None:
        """Keep the outcome; the last one wakes the caller."""
        self.outcome = outcome
        gathering = self.gathering
        gathering.left -= 1
        if not gathering.left and not gathering.future.done():
            gathering.future.set_result(None)
