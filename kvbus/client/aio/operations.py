"""The basic calls of a client, on which the layers are built."""

from collections.abc import Callable, Iterable
from inspect import markcoroutinefunction
from types import TracebackType
from typing import Any, Literal, Self, Unpack, overload

from kvbus.client.aio.driver import AsyncDriver
from kvbus.client.aio.eager_calls import starts_at_once
from kvbus.client.aio.entries import AsyncEntries
from kvbus.client.aio.futures import FutureOperation, ReplyFuture
from kvbus.client.api import procedures, requests
from kvbus.client.api.index_pages import IndexPage, index_page
from kvbus.client.api.modify import Check, Merge
from kvbus.client.api.options import (
    CasOptions,
    GetOptions,
    IncrementOptions,
    NodeOptions,
    ReadOptions,
    TouchOptions,
    TransactOptions,
    TxnOptions,
    WriteOptions,
)
from kvbus.client.api.requests import FieldChanges, Items, Puts, Revisions, Text, Value
from kvbus.client.api.scan import Columns, Scan, ScanPage
from kvbus.client.naming import CLIENT_NAME
from kvbus.client.replies import DeletedCount, Fields, GetReply, PutReply, TxnReply, UpdateReply
from kvbus.errors import ClientError


class AsyncOperations(AsyncDriver):
    """The calls that are the same for every transport. :class:`Client` documents their errors.

    With asyncio, every awaitable method is marked as a coroutine function. Frameworks such as Starlette call any other
    function in a thread, which has no event loop.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    @markcoroutinefunction
    def put(
        self, key: Text, value: Value, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[PutReply]:
        """Store ``value`` under ``key``.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            value: The value. A ``str`` is encoded as UTF-8. A typed keyspace also accepts a ``TypedValue``.
            ctx: The context from an earlier reply. The put replaces only the versions that this context records. In an
                AP keyspace, other writes remain as siblings, and ``b""`` keeps all current values. In a CP keyspace,
                the put is a :meth:`cas`. None replaces all versions.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`.

        Returns:
            The acknowledgement, whose ``ctx`` records this write.

        Raises:
            Conflict: In a CP keyspace, the key has changed since the reply of ``ctx``. Nothing was written.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.put(FutureOperation, self._defaults, key, value, ctx, options))

    @markcoroutinefunction
    def put_yielding(self, key: Text, value: Value, **options: Unpack[WriteOptions]) -> ReplyFuture[PutReply]:
        """Create a key of an AP keyspace without replacing a concurrent write. This is not a public interface.

        Several such puts of one key can succeed, so they cannot serve as a lock.

        Raises:
            Conflict: The key exists. Nothing was written.
        """
        params = self._defaults.with_fields((("if_absent", True),))
        return self._start(requests.put(FutureOperation, params, key, value, None, options))

    @markcoroutinefunction
    def get(self, key: Text, **options: Unpack[GetOptions]) -> ReplyFuture[GetReply]:
        """Read the value of ``key``.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.GetOptions`.

        Returns:
            The key's values and their context. The reply is false, and ``values`` is empty, if the key does not exist.

        Raises:
            ClientError: The operation failed.
        """
        return self._start(requests.get(FutureOperation, self._defaults, key, options))

    @markcoroutinefunction
    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> ReplyFuture[PutReply]:
        """Delete ``key``.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            ctx: The context from an earlier reply. Only the versions that this context records are deleted. In a CP
                keyspace, the deletion is a :meth:`cas`. None deletes all versions.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. ``ttl_ms`` is not accepted.

        Returns:
            The acknowledgement, whose ``ctx`` records this deletion. Only :meth:`pop` shows whether the key existed.

        Raises:
            Conflict: In a CP keyspace, the key has changed since the reply of ``ctx``. Nothing was deleted.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.delete(FutureOperation, self._defaults, key, ctx, options))

    @markcoroutinefunction
    def cas(
        self, key: Text, value: Value | None, *, rev: int | None, **options: Unpack[CasOptions]
    ) -> ReplyFuture[PutReply]:
        """Write or delete ``key`` only if it is still at revision ``rev`` (compare-and-swap, CP keyspaces only).

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            value: The new value, or None to delete the key.
            rev: The expected revision, from an earlier reply. 0 requires that the key does not exist.
            **options: See :class:`~kvbus.client.api.options.CasOptions`.

        Returns:
            The acknowledgement, whose ``rev`` is the new revision.

        Raises:
            Conflict: The key is at another revision, which ``details["rev"]`` contains.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.cas(FutureOperation, self._defaults, key, value, rev, options))

    @markcoroutinefunction
    def incr(
        self, key: Text, by: int = 1, *, id: Text | None = None, **options: Unpack[IncrementOptions]
    ) -> ReplyFuture[int]:
        """Atomically add ``by`` to the number stored under ``key`` (CP keyspaces and typed keyspaces).

        Args:
            key: The key. A missing key counts as 0.
            by: The amount to add.
            id: An idempotency key of at most 64 bytes. If you repeat the call with the same ``id`` within an hour, the
                increment is applied only once. Only CP keyspaces support it.
            **options: See :class:`~kvbus.client.api.options.IncrementOptions`.

        Returns:
            The new number. In an AP keyspace, it may lack concurrent increments.

        Raises:
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.incr(FutureOperation, self._defaults, key, by, id, options))

    @markcoroutinefunction
    def add(self, key: Text, *members: Text, **options: Unpack[WriteOptions]) -> ReplyFuture[UpdateReply]:
        """Add members to the set under ``key`` (typed keyspaces only).

        Args:
            key: The key. A missing key counts as an empty set.
            *members: The members to add. In an AP keyspace, an add wins over a concurrent removal.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            The acknowledgement, whose ``added`` counts the new members.

        Raises:
            WrongType: The key holds another type.
            TooLarge: The key would grow beyond its size limit. Nothing was changed.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.edit_members(FutureOperation, self._defaults, "add", key, members, options))

    @markcoroutinefunction
    def remove(self, key: Text, *members: Text, **options: Unpack[WriteOptions]) -> ReplyFuture[UpdateReply]:
        """Remove members from the set under ``key`` (typed keyspaces only).

        Args:
            key: The key. It is deleted when its last member is removed.
            *members: The members to remove.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            The acknowledgement, whose ``removed`` counts the members that existed.

        Raises:
            WrongType: The key holds another type.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.edit_members(FutureOperation, self._defaults, "remove", key, members, options))

    @markcoroutinefunction
    def members(self, key: Text, **options: Unpack[ReadOptions]) -> ReplyFuture[set[bytes]]:
        """Read the set under ``key`` (typed keyspaces only).

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. For ``receipt``, ``explain``, the TTL or the
                revision, use ``get`` with ``any_type=True``.

        Returns:
            The members. The set is empty if the key does not exist.

        Raises:
            WrongType: The key holds another type.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.read_part(FutureOperation, self._defaults, "members", key, options))

    @markcoroutinefunction
    def set_fields(self, key: Text, fields: FieldChanges, **options: Unpack[WriteOptions]) -> ReplyFuture[UpdateReply]:
        """Set or remove fields of the map under ``key`` (typed keyspaces only).

        Args:
            key: The key. It is deleted when its last field is removed.
            fields: The new value of each field, or None to remove it. Other fields keep their values. In an AP
                keyspace, the last of several concurrent writes to a field wins.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the key keeps its TTL.

        Returns:
            The acknowledgement, which counts the fields that were added and removed.

        Raises:
            WrongType: The key holds another type.
            TooLarge: The key would grow beyond its size limit. Nothing was changed.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.set_fields(FutureOperation, self._defaults, key, fields, options))

    @markcoroutinefunction
    def fields(self, key: Text, **options: Unpack[ReadOptions]) -> ReplyFuture[dict[bytes, bytes]]:
        """Read the map under ``key`` (typed keyspaces only).

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. For ``receipt``, ``explain``, the TTL or the
                revision, use ``get`` with ``any_type=True``.

        Returns:
            The fields. The dict is empty if the key does not exist.

        Raises:
            WrongType: The key holds another type.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.read_part(FutureOperation, self._defaults, "fields", key, options))

    @markcoroutinefunction
    def txn(
        self,
        *,
        expect: Revisions | None = None,
        put: Puts | None = None,
        delete: Iterable[Text] = (),
        get: Iterable[Text] = (),
        id: Text | None = None,
        **options: Unpack[TxnOptions],
    ) -> ReplyFuture[TxnReply]:
        """Atomically check, read and write several keys that share a hash tag (CP keyspaces only).

        Args:
            expect: The revision that each key must have. 0 requires that the key does not exist.
            put: The value to write to each key, or a tuple of the value and its TTL in milliseconds.
            delete: The keys to delete.
            get: The keys to read. The values are those from before the writes.
            id: An idempotency key of at most 64 bytes. If you repeat the call with the same ``id`` and tag within an
                hour, the writes are applied only once.
            **options: See :class:`~kvbus.client.api.options.TxnOptions`.

        Returns:
            The revision of the writes, and the values of the keys in ``get``.

        Raises:
            TxnConflict: A key is not at the expected revision. Nothing was written.
            RequestTimeout: The outcome is unknown. The writes may still be applied, but only all together.
            ClientError: The operation failed for another reason.
        """
        return self._start(requests.txn(FutureOperation, self._defaults, expect, put, delete, get, id, options))

    @overload
    def get_many(
        self, /, keys: Iterable[Text], *, raise_on_error: Literal[True] | None = None, **options: Unpack[GetOptions]
    ) -> ReplyFuture[list[GetReply]]: ...

    @overload
    def get_many(
        self, /, keys: Iterable[Text], *, raise_on_error: Literal[False], **options: Unpack[GetOptions]
    ) -> ReplyFuture[list[GetReply | ClientError]]: ...

    @overload
    def get_many(
        self, /, keys: Iterable[Text], *, raise_on_error: bool | None, **options: Unpack[GetOptions]
    ) -> ReplyFuture[list[Any]]: ...

    @starts_at_once(AsyncDriver._can_use)
    async def get_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[GetOptions]
    ) -> list[Any]:
        """Read several keys in a batch. Each key succeeds or fails independently.

        Args:
            keys: The keys to read.
            raise_on_error: False returns each error in the list, in place of its key's reply.
            **options: See :class:`~kvbus.client.api.options.GetOptions`.

        Returns:
            A reply for each key, in the order of ``keys``.

        Raises:
            ClientError: An operation failed. The error's ``results`` has the reply or the error of each key.
        """
        return await self._perform(procedures.get_many(self._caller, keys, raise_on_error, options))

    @overload
    def put_many(
        self, /, items: Items, *, raise_on_error: Literal[True] | None = None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[PutReply]]: ...

    @overload
    def put_many(
        self, /, items: Items, *, raise_on_error: Literal[False], **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[PutReply | ClientError]]: ...

    @overload
    def put_many(
        self, /, items: Items, *, raise_on_error: bool | None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[Any]]: ...

    @starts_at_once(AsyncDriver._can_use)
    async def put_many(
        self, items: Items, *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[Any]:
        """Write several keys in a batch. Each key succeeds or fails independently.

        Args:
            items: A mapping from keys to values, or an iterable of ``(key, value)`` or ``(key, value, ctx)`` tuples.
            raise_on_error: False returns each error in the list, in place of its key's reply.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`.

        Returns:
            A reply for each item, in the order of ``items``.

        Raises:
            ClientError: An operation failed. The error's ``results`` has the reply or the error of each key.
        """
        return await self._perform(procedures.put_many(self._caller, items, raise_on_error, options))

    @overload
    def delete_many(
        self, /, keys: Iterable[Text], *, raise_on_error: Literal[True] | None = None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[PutReply]]: ...

    @overload
    def delete_many(
        self, /, keys: Iterable[Text], *, raise_on_error: Literal[False], **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[PutReply | ClientError]]: ...

    @overload
    def delete_many(
        self, /, keys: Iterable[Text], *, raise_on_error: bool | None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[list[Any]]: ...

    @starts_at_once(AsyncDriver._can_use)
    async def delete_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[Any]:
        """Delete several keys in a batch. Each key succeeds or fails independently.

        Args:
            keys: The keys to delete.
            raise_on_error: False returns each error in the list, in place of its key's reply.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. ``ttl_ms`` is not accepted.

        Returns:
            A reply for each key, in the order of ``keys``.

        Raises:
            ClientError: An operation failed. The error's ``results`` has the reply or the error of each key.
        """
        return await self._perform(procedures.delete_many(self._caller, keys, raise_on_error, options))

    @starts_at_once(AsyncDriver._can_use)
    async def exists(self, key: Text, **options: Unpack[ReadOptions]) -> bool:
        """Return whether ``key`` has a value, a set or a map. The call costs as much as :meth:`get`.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`.

        Raises:
            ClientError: The operation failed.
        """
        return await self._perform(procedures.exists(self._caller, key, options))

    @starts_at_once(AsyncDriver._can_use)
    async def delete_prefix(self, prefix: Text, **options: Unpack[WriteOptions]) -> DeletedCount:
        """Delete the keys that start with ``prefix``, one page of a scan at a time.

        The call is not atomic. Readers can see a part of the keys, and a key that is written meanwhile may remain.

        Args:
            prefix: The key prefix, which must not be empty.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. ``ttl_ms`` is not accepted. The deadline
                applies to each request.

        Returns:
            The number of deleted keys, as an ``int`` with the attribute ``degraded``.

        Raises:
            ValueError: The prefix is empty.
            ClientError: A request failed. Some keys may have been deleted, and you can repeat the call.
        """
        return await self._perform(procedures.delete_prefix(self._caller, prefix, options))

    @starts_at_once(AsyncDriver._can_use)
    async def modify(self, key: Text, merge: Merge, **options: Unpack[WriteOptions]) -> PutReply:
        """Read ``key``, call ``merge`` on its values and write the result with the context of the read.

        In an AP keyspace, a concurrent write remains as a sibling, which the next call merges. In a CP keyspace, the
        client repeats the read and calls ``merge`` again until no other write intervenes.

        Calls on the same key through the same client run one at a time, in the order in which they were made. The wait
        for earlier calls counts towards the deadline.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            merge: A function that receives the list of current values and returns the new value. The list is empty if
                the key does not exist.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the value keeps its
                remaining TTL.

        Returns:
            The acknowledgement of the write.

        Raises:
            Conflict: Competing writes or earlier calls on the key used up the deadline. Nothing was written.
            RuntimeError: ``merge`` has itself written the key through this client, in a CP keyspace.
            RequestTimeout: The outcome is unknown. The write may still be applied.
            ClientError: The operation failed for another reason.

        Example::

            def add_pear(values):
                items = {item for value in values for item in value.split(b",")}
                return b",".join(sorted(items | {b"pear"}))


            client.modify(b"cart", add_pear)
        """
        return await self._perform(procedures.modify(self._caller, key, merge, options))

    @starts_at_once(AsyncDriver._can_use)
    async def pop(self, key: Text, *, check: Check | None = None, **options: Unpack[TransactOptions]) -> bytes | None:
        """Atomically read and delete ``key`` (CP keyspaces only). Only one of several callers gets the value.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            check: A function that receives the value first. If it raises an exception, the key stays.
            **options: See :class:`~kvbus.client.api.options.TransactOptions`.

        Returns:
            The deleted value, or None if the key does not exist.

        Raises:
            WrongType: The key holds a set or a map. Nothing was deleted.
            RequestTimeout: The key may have been deleted. ``retry_writes`` makes this outcome rare.
            ClientError: The operation failed for another reason, as in :meth:`modify`.
        """
        return await self._perform(procedures.pop(self._caller, key, check, options))

    @starts_at_once(AsyncDriver._can_use)
    async def touch(self, key: Text, ttl_ms: int | None, **options: Unpack[TouchOptions]) -> bool:
        """Set or remove the TTL of the value stored under ``key``. The value keeps its revision or causal context.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            ttl_ms: The new TTL in milliseconds, counted from now. None removes the TTL, so the value never expires.
            **options: See :class:`~kvbus.client.api.options.TouchOptions`.

        Returns:
            False if the key has no value or is not at the revision ``rev``, and otherwise True.

        Raises:
            Siblings: The key has several values, and their TTLs are unchanged.
            Unsupported: ``rev`` was given outside a CP keyspace, the keyspace's mode lacks ``touch``, or a member runs
                a version that cannot remove a TTL.
            ClientError: The operation failed, as in :meth:`put`.
        """
        return await self._perform(procedures.touch(self._caller, key, ttl_ms, options))

    def scan(
        self,
        prefix: Text = b"",
        *,
        start: Text | None = None,
        end: Text | None = None,
        reverse: bool = False,
        limit: int | None = None,
        with_values: bool = False,
        with_ttl: bool = False,
        with_rev: bool = False,
        page_keys: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncEntries:
        """Iterate over the keys that start with ``prefix``, one partition after another.

        The keys are sorted only if they are all in one partition. This is always true in a keyspace with the placement
        ``one``. With the placement ``tags``, it is true if the prefix contains a complete ``{tag}``. Only a sorted scan
        accepts ``start``, ``end`` and ``reverse``.

        Args:
            prefix: The key prefix. The default matches all keys.
            start: The lowest key to return, including its prefix.
            end: The exclusive upper bound of the keys, including its prefix.
            reverse: Whether to return the keys in descending order. ``start`` remains the lower bound.
            limit: The maximum number of keys to return.
            with_values: Whether to return the values as well as the keys.
            with_ttl: Whether to return the remaining TTLs in each entry's ``ttls_ms``. Use it with ``with_values``.
            with_rev: Whether to return each key's value and ``rev`` (CP keyspaces only). The keys of each page are then
                read with a second request, so they may come from different points in time.
            page_keys: The number of keys to fetch per request, at most 1000. By default, a long scan has larger pages.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. The deadline applies to each page.

        Returns:
            An iterator over the entries. If its ``degraded`` is true after the last entry, keys may be missing.

        Raises:
            ClientError: A page could not be fetched. The iterator raises this error.

        Example::

            for key, values, degraded in client.scan(b"user:", with_values=True):
                ...

        With asyncio, use ``async for``.
        """
        scan = Scan(
            self._defaults,
            prefix,
            with_values,
            page_keys,
            options,
            with_ttl,
            start=start,
            end=end,
            reverse=reverse,
            limit=limit,
            with_rev=with_rev,
        )
        return AsyncEntries(scan, self._next_page)

    async def scan_page(
        self,
        prefix: Text = b"",
        *,
        cursor: bytes | None = None,
        start: Text | None = None,
        end: Text | None = None,
        reverse: bool = False,
        with_values: bool = False,
        with_ttl: bool = False,
        with_rev: bool = False,
        page_keys: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> ScanPage:
        """Fetch one page of a :meth:`scan`. Any client can continue the scan with the page's cursor.

        Args:
            prefix: The key prefix. The default matches all keys.
            cursor: The cursor of the previous page, or None for the first page. Repeat the other arguments.
            start: The lowest key to return, including its prefix.
            end: The exclusive upper bound of the keys, including its prefix.
            reverse: Whether to return the keys in descending order.
            with_values: Whether to return the values as well as the keys.
            with_ttl: Whether to return the remaining TTLs. Use it with ``with_values``.
            with_rev: Whether to return each key's value and ``rev`` (CP keyspaces only). The keys of each page are then
                read with a second request, so they may come from different points in time.
            page_keys: The maximum number of keys in the page, at most 1000.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`.

        Returns:
            The entries of the page and the cursor of the next page.

        Raises:
            ClientError: The operation failed.
        """
        scan = Scan(
            self._defaults,
            prefix,
            with_values,
            page_keys,
            options,
            with_ttl,
            start=start,
            end=end,
            reverse=reverse,
            with_rev=with_rev,
        )
        scan.cursor = cursor
        page = await self._next_page(scan, None)
        return ScanPage(page.entries(), scan.cursor, scan.degraded)

    async def index_page(
        self,
        index_id: str,
        prefix: Text,
        *,
        equal: Iterable[Text] = (),
        start: Text | None = None,
        end: Text | None = None,
        reverse: bool = False,
        limit: int | None = None,
        cursor: bytes | None = None,
        count: bool = False,
        misfits: bool = False,
        collection_keys: bool = False,
        **options: Unpack[ReadOptions],
    ) -> IndexPage:
        """Send one query or count to a secondary index. Each value and bound is JSON, as it appears in a record.

        Source: PROTOCOL.md, "Indexes".

        Args:
            index_id: The id of the index's definition.
            prefix: The prefix in the definition. For an index per tag, add the tag and its closing brace.
            equal: The values of the first fields.
            start: The inclusive lower bound of the next field.
            end: Its exclusive upper bound.
            reverse: Whether to return the records in descending order.
            limit: The most records on the page, up to 1000.
            cursor: The cursor of the previous page, or None for the first page. Only the bounds may differ from it.
            count: Whether to count the records instead. Add up the parts until the cursor is None.
            misfits: Whether only the records match that have a field of the wrong kind, or are no JSON objects.
            collection_keys: Whether to omit the keys that no collection writes. It needs all members upgraded.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`.

        Returns:
            The records with their revisions, or their number, and the cluster time.

        Raises:
            IndexNotReady: The index is missing or still being built. This call does not wait for it.
            BadRequest: The arguments do not fit the index, or the cursor belongs to another query.
        """
        return await self._perform(
            index_page(
                self._caller,
                index_id,
                prefix,
                options,
                equal=equal,
                start=start,
                end=end,
                reverse=reverse,
                limit=limit,
                cursor=cursor,
                count=count,
                misfits=misfits,
                collection_keys=collection_keys,
            )
        )

    @starts_at_once(AsyncDriver._can_use)
    async def ping(self, **options: Unpack[NodeOptions]) -> None:
        """Check that a node responds. The client chooses the node.

        Args:
            **options: See :class:`~kvbus.client.api.options.NodeOptions`.

        Raises:
            ClientError: The operation failed.
        """
        await self._perform(procedures.ping(self._caller, options))

    @starts_at_once(AsyncDriver._can_use)
    async def hello(self, **options: Unpack[NodeOptions]) -> Fields:
        """Describe one node of the cluster.

        Args:
            **options: See :class:`~kvbus.client.api.options.NodeOptions`.

        Returns:
            The node's name, cluster, version, keyspaces and limits.

        Raises:
            ClientError: The operation failed.
        """
        return await self._perform(procedures.hello(self._caller, CLIENT_NAME, options))

    @starts_at_once(AsyncDriver._can_use)
    async def topology(self, **options: Unpack[NodeOptions]) -> Fields:
        """Fetch one node's view of the topology.

        Args:
            **options: See :class:`~kvbus.client.api.options.NodeOptions`.

        Returns:
            The nodes of the cluster and the owners of each partition.

        Raises:
            ClientError: The operation failed.
        """
        return await self._perform(procedures.topology(self._caller, options))

    @starts_at_once(AsyncDriver._can_use)
    async def stats(self, **options: Unpack[NodeOptions]) -> Fields:
        """Fetch one node's statistics.

        Args:
            **options: See :class:`~kvbus.client.api.options.NodeOptions`.

        Returns:
            The node's counters and gauges by name.

        Raises:
            ClientError: The operation failed.
        """
        return await self._perform(procedures.stats(self._caller, options))

    @starts_at_once(AsyncDriver._can_use)
    async def admin(self, operation: str, fields: Fields | None = None, **options: Unpack[NodeOptions]) -> Fields:
        """Send the administrative request ``admin.OPERATION`` to one node.

        The request affects the node that receives it. To choose the node, open the client with only that address and
        ``routing="direct"``.

        Source: ADMIN_PROTOCOL.md, "Fault injection".

        Args:
            operation: The name of the operation, without the ``admin.`` prefix.
            fields: The fields of the request.
            **options: See :class:`~kvbus.client.api.options.NodeOptions`.

        Returns:
            The fields of the node's reply.

        Raises:
            ClientError: The operation failed.
        """
        return await self._perform(procedures.admin(self._caller, operation, fields, options))

    async def _next_page(self, scan: Scan, meanwhile: Callable[[], None] | None) -> Columns:
        request = scan.next_page(FutureOperation)
        reply = await (self._start(request) if meanwhile is None else self._overlap(request, meanwhile))
        page = scan.read_page(reply)
        if scan.reread_options is None:
            return page
        revised = await self._perform(procedures.with_revisions(self._caller, page.keys, scan.reread_options))
        return page._replace(revised=revised)
