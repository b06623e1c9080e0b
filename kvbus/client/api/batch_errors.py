"""Error handling for batches and pipelines, whose operations succeed or fail independently."""

from collections.abc import Sequence
from copy import copy

from kvbus.client.api.operation import Operation
from kvbus.client.failures import ClientOverloaded, Unreachable
from kvbus.core.operations import WRITES
from kvbus.errors import ClientError, RequestTimeout

CHUNK = 8192
"""The maximum number of operations of one batch that are in flight at a time."""
NOT_SENT = "not sent, because no node responded to the earlier operations in the batch"


def raise_batch_error(operations: Sequence[Operation], raise_on_error: bool | None) -> None:
    """Raise the first error of completed operations, unless ``raise_on_error`` is False.

    An unknown outcome comes first, because a caller that sees a definite error may repeat the operations that failed.
    """
    if raise_on_error is False:
        return
    errors = [each.outcome for each in operations if isinstance(each.outcome, ClientError)]
    if not errors:
        return
    # The original is among the results, so it must not refer to them.
    error = copy(min(errors, key=lambda each: each.definite))
    error.results = [each.outcome for each in operations]
    if len(operations) > 1:
        error.message += f"; {len(errors)} of the batch's {len(operations)} operations failed"
        if any(each.kind in WRITES for each in operations):
            error.message += ", and other keys may have been written"
    if raise_on_error is None:
        error.message += "; see the error's results, or pass raise_on_error=False to get each key's reply or error"
    error.args = (error.message,)
    raise error


def is_unreachable(chunk: Sequence[Operation]) -> bool:
    """Return whether all operations of a completed chunk timed out or found no node.

    The rest of its batch then fails with ``NOT_SENT``, because the caller would wait for one timeout per chunk.
    """
    return all(isinstance(operation.outcome, Unreachable | RequestTimeout | ClientOverloaded) for operation in chunk)
