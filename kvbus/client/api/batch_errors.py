"""Error handling for batches. An error is either raised or returned, and unread errors are detected."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import cast
from warnings import warn

from kvbus.client.api.operation import Operation
from kvbus.client.failures import Unreachable
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError, RequestTimeout

CHUNK = 8192
"""The maximum number of operations of one batch that are in flight at a time."""
NOT_SENT = "not sent, because no node responded to the earlier operations in the batch"


class UnreadErrors:
    """Holds the first error from a batch result that the caller never read.

    The client raises this error when its ``with`` block exits.
    """

    __slots__ = ("error",)

    def __init__(self) -> None:
        self.error: ClientError | None = None

    def settle(self, outcomes: list[Outcome], raise_on_error: bool | None) -> list[Outcome]:
        """Return a batch's outcomes, or raise its first error if ``raise_on_error`` is true.

        If ``raise_on_error`` is None, the returned list tracks whether the caller reads it.
        """
        error = None if raise_on_error is False else first_error(outcomes)
        if error is None:
            return outcomes
        if raise_on_error:
            raise error
        replies = TrackedReplies(outcomes)
        replies.track(error, self)
        return replies

    def raise_error(self) -> None:
        """Raise and clear the stored error, if there is one."""
        error, self.error = self.error, None
        if error is not None:
            raise error


def first_error(outcomes: list[Outcome]) -> ClientError | None:
    """Return the first error of a batch."""
    return next((outcome for outcome in outcomes if isinstance(outcome, ClientError)), None)


def is_unreachable(chunk: Sequence[Operation]) -> bool:
    """Return whether all operations of a completed chunk timed out or found no node."""
    return all(isinstance(operation.outcome, Unreachable | RequestTimeout) for operation in chunk)


def abort_if_unreachable(operations: Sequence[Operation], begin: int, end: int) -> bool:
    """Fail ``operations[end:]`` if every operation in ``operations[begin:end]`` timed out or reached no node.

    Return True if the batch was aborted. A long batch is sent in chunks, and each chunk has the full timeout. Without
    this check, the caller would wait for one timeout per chunk when no node responds.
    """
    if not is_unreachable(operations[begin:end]):
        return False
    for operation in operations[end:]:
        operation.outcome = Unreachable(NOT_SENT)
    return True


class TrackedReplies(list[Outcome]):
    """A list of replies that contains errors. It warns if it is discarded without having been read.

    It keeps the constructor of ``list``, because some programs call ``type(x)(...)`` on a list that they receive.
    """

    error: ClientError | None = None
    _unread: UnreadErrors
    _process: int

    def track(self, error: ClientError, unread: UnreadErrors) -> None:
        """Report ``error`` to ``unread`` if this list is discarded without having been read."""
        self.error, self._unread, self._process = error, unread, os.getpid()

    def __radd__(self, before: object) -> list[object]:
        if not isinstance(before, list):
            return NotImplemented
        return [*cast("list[object]", before), *self]

    def __reduce__(self) -> tuple[type[list[Outcome]], tuple[list[Outcome]]]:
        return list, (list(self),)

    def __del__(self) -> None:
        # A forked child ignores its copy, because the parent process reads the list.
        if self.error is None or os.getpid() != self._process:
            return
        self._unread.error = self._unread.error or self.error
        warn(
            f"the replies of a batch were never read, and an operation failed: {type(self.error).__name__}:"
            f" {self.error} (raise_on_error=True raises it at once, raise_on_error=False drops it)",
            RuntimeWarning,
            stacklevel=2,
        )


def _marking_read(name: str) -> Callable[..., object]:
    """Wrap a ``list`` method that exposes items, so that calling it marks the errors as read."""
    method = cast("Callable[..., object]", getattr(list, name))

    def read(replies: TrackedReplies, *arguments: object) -> object:
        for seen in (replies, *arguments):
            if isinstance(seen, TrackedReplies):
                seen.error = None
        return method(replies, *arguments)

    return read


for _name in (
    *("__iter__", "__getitem__", "__reversed__", "__contains__", "__eq__", "__ne__", "__add__", "__repr__"),
    *("copy", "count", "index", "pop"),
):
    setattr(TrackedReplies, _name, _marking_read(_name))
