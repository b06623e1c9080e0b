"""Pipelines, which send several operations of the blocking client together."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, Unpack, cast
from weakref import ref

from kvbus.client.api import requests
from kvbus.client.api.batch_errors import TrackedReplies, UnreadErrors
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import (
    CasOptions,
    GetOptions,
    IncrementOptions,
    ReadOptions,
    RequestParams,
    TxnOptions,
    WriteOptions,
)
from kvbus.client.api.requests import FieldChanges, Puts, Revisions, Text, Value
from kvbus.client.replies import GetReply, Outcome, PutReply, TxnReply, UpdateReply
from kvbus.errors import ClientError

R = TypeVar("R")


class _Piped(Operation):
    """An operation in a pipeline. After the pipeline has run, only its ticket refers to it."""

    __slots__ = ("__weakref__",)


class Ticket(Generic[R]):
    """A handle for the result of a pipelined operation, which is available after the ``with`` block exits."""

    def __init__(self, operation: Operation, replies: TrackedReplies) -> None:
        self._operation = operation
        self._replies = replies

    def result(self) -> R:
        """Return the operation's reply.

        Raises:
            ClientError: The operation failed.
            RuntimeError: Nothing was sent, because the pipeline's block has not exited or was left by an exception.
        """
        outcome = self._operation.outcome
        if outcome is None:
            raise RuntimeError("nothing was sent yet; ask for the result after the pipeline's block")
        if isinstance(outcome, ClientError):
            self._replies.error = None
            raise outcome
        return cast("R", outcome)


class Pipeline:
    """A batch of operations that are sent together when the ``with`` block exits.

    Create a pipeline with :meth:`Client.pipeline`. Exiting the block waits for all replies. If the block raises an
    exception, nothing is sent.

    Operations on the same key take effect in the order in which they were added. Operations on different keys may take
    effect in any order.
    """

    def __init__(
        self,
        defaults: RequestParams,
        run: Callable[[Sequence[Operation]], list[Outcome]],
        raise_on_error: bool | None,
        unread: UnreadErrors,
    ) -> None:
        self._defaults = defaults
        self._run = run
        self._raise_on_error = raise_on_error
        self._unread = unread
        self._operations: list[_Piped] = []
        # Every ticket refers to this object, so it is finalized when the last ticket is discarded. If an operation
        # failed and the caller never read an error, the finalizer reports the failure.
        self._replies = TrackedReplies()

    def put(
        self, key: Text, value: Value, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> Ticket[PutReply]:
        """Queue a write. See :meth:`Client.put`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            value: The value. A ``str`` is encoded as UTF-8. A typed keyspace also accepts a ``TypedValue``.
            ctx: The causal context from an earlier reply. The put replaces only the versions that this context records,
                and concurrent writes remain as siblings. None replaces all versions. ``b""`` keeps all current values.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`.

        Returns:
            A ticket for the acknowledgement, whose ``ctx`` records this write.
        """
        return self._add(requests.put(_Piped, self._defaults, key, value, ctx, options))

    def get(self, key: Text, **options: Unpack[GetOptions]) -> Ticket[GetReply]:
        """Queue a read. See :meth:`Client.get`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.GetOptions`.

        Returns:
            A ticket for the key's values and their context. ``values`` is empty if the key does not exist.
        """
        return self._add(requests.get(_Piped, self._defaults, key, options))

    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> Ticket[PutReply]:
        """Queue a deletion. See :meth:`Client.delete`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            ctx: The causal context from an earlier reply. Only the versions that this context records are deleted.
                None deletes all versions.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. ``ttl_ms`` is not accepted.

        Returns:
            A ticket for the acknowledgement, whose ``ctx`` records this deletion.
        """
        return self._add(requests.delete(_Piped, self._defaults, key, ctx, options))

    def cas(
        self, key: Text, value: Value | None, *, rev: int | None, **options: Unpack[CasOptions]
    ) -> Ticket[PutReply]:
        """Queue a compare-and-swap. See :meth:`Client.cas`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            value: The new value, or None to delete the key.
            rev: The expected revision, from an earlier reply. 0 requires that the key does not exist.
            **options: See :class:`~kvbus.client.api.options.CasOptions`.

        Returns:
            A ticket for the acknowledgement, whose ``rev`` is the new revision.
        """
        return self._add(requests.cas(_Piped, self._defaults, key, value, rev, options))

    def incr(
        self, key: Text, by: int = 1, *, id: Text | None = None, **options: Unpack[IncrementOptions]
    ) -> Ticket[int]:
        """Queue an increment. See :meth:`Client.incr`.

        Args:
            key: The key. A missing key counts as 0.
            by: The amount to add.
            id: An idempotency key of at most 64 bytes. If you repeat the call with the same ``id`` within an hour, the
                increment is applied only once. Only CP keyspaces support it.
            **options: See :class:`~kvbus.client.api.options.IncrementOptions`.

        Returns:
            A ticket for the new number.
        """
        return self._add(requests.incr(_Piped, self._defaults, key, by, id, options))

    def add(self, key: Text, *members: Text, **options: Unpack[WriteOptions]) -> Ticket[UpdateReply]:
        """Queue an addition to a set. See :meth:`Client.add`.

        Args:
            key: The key. A missing key counts as an empty set.
            *members: The members to add. In an AP keyspace, an add wins over a concurrent removal.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            A ticket for the acknowledgement, whose ``added`` counts the new members.
        """
        return self._add(requests.edit_members(_Piped, self._defaults, "add", key, members, options))

    def remove(self, key: Text, *members: Text, **options: Unpack[WriteOptions]) -> Ticket[UpdateReply]:
        """Queue a removal from a set. See :meth:`Client.remove`.

        Args:
            key: The key. It is deleted when its last member is removed.
            *members: The members to remove.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            A ticket for the acknowledgement, whose ``removed`` counts the members that existed.
        """
        return self._add(requests.edit_members(_Piped, self._defaults, "remove", key, members, options))

    def members(self, key: Text, **options: Unpack[ReadOptions]) -> Ticket[set[bytes]]:
        """Queue a read of a set. See :meth:`Client.members`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. For ``receipt``, ``explain``, the TTL or the
                revision, use ``get`` with ``any_type=True``.

        Returns:
            A ticket for the members. The set is empty if the key does not exist.
        """
        return self._add(requests.read_part(_Piped, self._defaults, "members", key, options))

    def set_fields(self, key: Text, fields: FieldChanges, **options: Unpack[WriteOptions]) -> Ticket[UpdateReply]:
        """Queue a change to a map. See :meth:`Client.set_fields`.

        Args:
            key: The key. It is deleted when its last field is removed.
            fields: The new value of each field, or None to remove it. Other fields keep their values. In an AP
                keyspace, the last of several concurrent writes to a field wins.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            A ticket for the acknowledgement, which counts the fields that were added and removed.
        """
        return self._add(requests.set_fields(_Piped, self._defaults, key, fields, options))

    def fields(self, key: Text, **options: Unpack[ReadOptions]) -> Ticket[dict[bytes, bytes]]:
        """Queue a read of a map. See :meth:`Client.fields`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. For ``receipt``, ``explain``, the TTL or the
                revision, use ``get`` with ``any_type=True``.

        Returns:
            A ticket for the fields. The dict is empty if the key does not exist.
        """
        return self._add(requests.read_part(_Piped, self._defaults, "fields", key, options))

    def txn(
        self,
        *,
        expect: Revisions | None = None,
        put: Puts | None = None,
        delete: Iterable[Text] = (),
        get: Iterable[Text] = (),
        id: Text | None = None,
        **options: Unpack[TxnOptions],
    ) -> Ticket[TxnReply]:
        """Queue a transaction. See :meth:`Client.txn`.

        Args:
            expect: The revision that each key must have. 0 requires that the key does not exist.
            put: The value to write to each key, or a tuple of the value and its TTL in milliseconds.
            delete: The keys to delete.
            get: The keys to read. The values are those from before the writes.
            id: An idempotency key of at most 64 bytes. If you repeat the call with the same ``id`` and tag within an
                hour, the writes are applied only once.
            **options: See :class:`~kvbus.client.api.options.TxnOptions`.

        Returns:
            A ticket for the revision of the writes and the values of the keys in ``get``.
        """
        return self._add(requests.txn(_Piped, self._defaults, expect, put, delete, get, id, options))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        operations, self._operations = self._operations, []
        replies, self._replies = self._replies, TrackedReplies()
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
            replies.track(failures[0][0], self._unread)

    def _add(self, operation: _Piped) -> Ticket[Any]:
        self._operations.append(operation)
        return Ticket(operation, self._replies)
