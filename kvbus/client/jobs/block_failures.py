"""The exceptions of a job's block: which of them fail only the attempt, and the error that the job stores."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import cast

observers: list[Callable[[BaseException], None]] = []
"""The functions that see each exception that a block suppresses. The pytest plug-in looks for failed assertions."""


def ends_worker(failure: BaseException) -> bool:
    """Return whether an exception must leave the block.

    Awaiting a cancelled subtask raises ``CancelledError`` too, so only the task itself knows whether it was cancelled.
    """
    if isinstance(failure, Exception):
        return False
    # A program with the blocking client otherwise never pays for this import.
    import asyncio

    if not all(isinstance(each, Exception | asyncio.CancelledError) for each in leaves_of(failure)):
        return True
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return False
    return task is not None and task.cancelling() > 0


def describe(failure: BaseException) -> str:
    """Return the class and the text of an exception. A group's own text comes last, because the end may be cut off."""
    name = type(failure).__name__
    if isinstance(failure, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", failure)
        return f"{name}: {'; '.join(dict.fromkeys(map(describe, leaves_of(group))))} ({group.message})"
    # The exception's own ``__str__`` may fail.
    with suppress(Exception):
        return f"{name}: {failure}".removesuffix(": ")
    return name


def leaves_of(failure: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions inside a group and its subgroups, or else the exception itself."""
    if isinstance(failure, BaseExceptionGroup):
        for each in cast("BaseExceptionGroup[BaseException]", failure).exceptions:
            yield from leaves_of(each)
    else:
        yield failure
