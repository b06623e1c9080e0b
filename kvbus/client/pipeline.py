"""Operations of the blocking client that are sent together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Generic, Self, TypeVar, Unpack, cast
from weakref import ref

from kvbus.client.api import requests
from kvbus.client.api.batch_errors import Replies, Unread
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import CasOptions, GetOptions, IncrementOptions, Terms, WriteOptions
from kvbus.client.api.requests import Text
from kvbus.client.replies import GetReply, Outcome, PutReply
from kvbus.errors import ClientError

R = TypeVar("R", PutReply, GetReply, int)


class _Piped(Operation):
    """An operation of a pipeline. When that has run, only a ticket that was kept holds it."""

    __slots__ = ("__weakref__",)


class Ticket(Generic[R]):
    """What a pipeline returns for an operation: once the block has ended, it has the reply."""

    def __init__(self, operation: Operation, replies: Replies) -> None:
        self._operation = operation
        self._replies = replies

    def result(self) -> R:
        """Return the reply.

        Raises:
            ClientError: the operation failed.
            RuntimeError: the pipeline's block has not ended, or was left by an exception and nothing was sent.
        """
        outcome = self._operation.outcome
        if outcome is None:
            raise RuntimeError("nothing was sent yet; ask for the result after the pipeline's block")
        if isinstance(outcome, ClientError):
            self._replies.error = None
            raise outcome
        return cast("R", outcome)


class Pipeline:
    """Collects operations; the end of the ``with`` block sends all and waits for all.

    On each key they take effect in their order; between keys order is free.

    An exception inside the block means that nothing is sent.
    """

    def __init__(
        self,
        own: Terms,
        run: Callable[[Sequence[Operation]], list[Outcome]],
        raise_on_error: bool | None,
        unread: Unread,
    ) -> None:
        self._terms = own
        self._run = run
        self._raise_on_error = raise_on_error
        self._unread = unread
        self._operations: list[_Piped] = []
        # All tickets hold this, which notices when they are gone and nobody has met an error.
        self._replies = Replies()

    def put(
        self, key: Text, value: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> Ticket[PutReply]:
        """Put, as :meth:`Client.put`."""
        return self._add(requests.put(_Piped, self._terms, key, value, ctx, options))

    def get(self, key: Text, **options: Unpack[GetOptions]) -> Ticket[GetReply]:
        """Get, as :meth:`Client.get`."""
        operation = requests.get(_Piped, self._terms, key, options)
        self._operations.append(operation)
        return Ticket(operation, self._replies)

    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> Ticket[PutReply]:
        """Delete, as :meth:`Client.delete`."""
        return self._add(requests.delete(_Piped, self._terms, key, ctx, options))

    def cas(self, key: Text, value: Text | None, *, rev: int, **options: Unpack[CasOptions]) -> Ticket[PutReply]:
        """Write or delete at a revision, as :meth:`Client.cas`."""
        return self._add(requests.cas(_Piped, self._terms, key, value, rev, options))

    def incr(
        self, key: Text, by: int = 1, *, id: Text | None = None, **options: Unpack[IncrementOptions]
    ) -> Ticket[int]:
        """Count, as :meth:`Client.incr`."""
        operation = requests.incr(_Piped, self._terms, key, by, id, options)
        self._operations.append(operation)
        return Ticket(operation, self._replies)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        operations, self._operations = self._operations, []
        replies, self._replies = self._replies, Replies()
        if kind is not None or not operations:
            return
        self._run(operations)
        if self._raise_on_error is False:
            return
        failures = [(each.outcome, ref(each)) for each in operations if isinstance(each.outcome, ClientError)]
        operations.clear()
        for failure, ticket in failures:
            if self._raise_on_error or ticket() is None:
                raise failure
        if failures:
            replies.watch(failures[0][0], self._unread)

    def _add(self, operation: _Piped) -> Ticket[PutReply]:
        self._operations.append(operation)
        return Ticket(operation, self._replies)
