"""Errors among the replies of a batch: raised, or returned to a caller who looks at them."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import cast
from warnings import warn

from kvbus.client.api.operation import Operation
from kvbus.client.failures import Unreachable
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError, RequestTimeout


class Unread:
    """Keeps the first error that was returned to a caller who threw the replies away, for the end of the client."""

    __slots__ = ("error",)

    def __init__(self) -> None:
        self.error: ClientError | None = None

    def settle(self, found: list[Outcome], raise_on_error: bool | None) -> list[Outcome]:
        """Return a batch's outcomes, or raise the first error among them if that is wanted.

        Where nothing was said (None), the caller has to look at the errors.
        """
        error = None if raise_on_error is False else first_error(found)
        if error is None:
            return found
        if raise_on_error:
            raise error
        replies = Replies(found)
        replies.watch(error, self)
        return replies

    def raise_error(self) -> None:
        """Raise the error, if there is one."""
        error, self.error = self.error, None
        if error is not None:
            raise error


def first_error(found: list[Outcome]) -> ClientError | None:
    """Return the first error of a batch."""
    return next((outcome for outcome in found if isinstance(outcome, ClientError)), None)


def given_up(operations: Sequence[Operation], begin: int, end: int) -> bool:
    """Settle what comes after ``end`` if all between ``begin`` and ``end`` ended in vain; tell whether that is so.

    Each part of a long batch has the whole deadline, and without a node they would add up.
    """
    if not all(isinstance(operation.outcome, Unreachable | RequestTimeout) for operation in operations[begin:end]):
        return False
    for operation in operations[end:]:
        operation.outcome = Unreachable("no node answered what went before it in the batch, so it was not sent")
    return True


class Replies(list[Outcome]):
    """Replies with errors among them. They notice when they are thrown away before anybody has looked.

    It is made like any list, for programs that do so with the type of a list that they were given.
    """

    error: ClientError | None = None
    _unread: Unread
    _process: int

    def watch(self, error: ClientError, unread: Unread) -> None:
        """Expect somebody to look at ``error``, and tell ``unread`` if nobody does."""
        self.error, self._unread, self._process = error, unread, os.getpid()

    def __radd__(self, before: object) -> list[object]:
        if not isinstance(before, list):
            return NotImplemented
        return [*cast("list[object]", before), *self]

    def __reduce__(self) -> tuple[type[list[Outcome]], tuple[list[Outcome]]]:
        return list, (list(self),)

    def __del__(self) -> None:
        # What a fork has copied is looked at by the process that made it.
        if self.error is None or os.getpid() != self._process:
            return
        self._unread.error = self._unread.error or self.error
        warn(
            f"nobody looked at the replies of a batch, and an operation failed: {type(self.error).__name__}:"
            f" {self.error} (raise_on_error=True raises it at once, raise_on_error=False drops it)",
            RuntimeWarning,
            stacklevel=2,
        )


def _reading(name: str) -> Callable[..., object]:
    """Return a list's method that shows its items, and notes that somebody looked."""
    method = cast("Callable[..., object]", getattr(list, name))

    def read(replies: Replies, *arguments: object) -> object:
        for seen in (replies, *arguments):
            if isinstance(seen, Replies):
                seen.error = None
        return method(replies, *arguments)

    return read


for _name in (
    *("__iter__", "__getitem__", "__reversed__", "__contains__", "__eq__", "__ne__", "__add__", "__repr__"),
    *("copy", "count", "index", "pop"),
):
    setattr(Replies, _name, _reading(_name))
