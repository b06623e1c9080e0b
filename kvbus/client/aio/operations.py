"""What the asyncio client can do; how that comes to nodes is its shell's business."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterable, Sequence
from random import random
from time import monotonic
from types import TracebackType
from typing import Any, Self, Unpack, cast

from kvbus.client.aio.futures import Awaited, Gathered, ReplyFuture
from kvbus.client.api import requests
from kvbus.client.api.batch_errors import Unread
from kvbus.client.api.modify import Absent, Merge, Modification, new_life, same
from kvbus.client.api.modify_queues import KeyQueues
from kvbus.client.api.options import (
    PLAIN,
    CasOptions,
    GetOptions,
    IncrementOptions,
    NodeOptions,
    ReadOptions,
    Terms,
    TouchOptions,
    WriteOptions,
)
from kvbus.client.api.requests import Items, Text
from kvbus.client.api.scan import AsyncEntries, Scan
from kvbus.client.machine.handshake import PROTOCOL_VERSION
from kvbus.client.replies import Fields, GetReply, Outcome, PutReply, ScanEntry
from kvbus.errors import ClientError

ASYNC_CLIENT_NAME = "kvbus-python/asyncio"


class AsyncOperations(ABC):
    """Every operation raises a :class:`kvbus.errors.ClientError`; its ``definite`` tells whether surely nothing was
    applied.
    """

    def __init__(self, own: Terms) -> None:
        self._terms = own
        self._unread = Unread()

    @abstractmethod
    async def close(self) -> None:
        """Close every connection; the client cannot be used afterwards."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()
        if kind is None:
            self._unread.raise_error()

    def put(
        self, key: Text, value: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> ReplyFuture[PutReply]:
        """Write one value in place of what is there.

        With the ``ctx`` of an earlier reply it replaces only what that reply covers, so that a write which its author
        has not seen stays as a sibling; with ``b""`` it replaces nothing that lives.

        Options: :class:`~kvbus.client.api.options.WriteOptions`.
        """
        return self._start(requests.put(Awaited, self._terms, key, value, ctx, options))

    def get(self, key: Text, **options: Unpack[GetOptions]) -> ReplyFuture[GetReply]:
        """Read one key. Options: :class:`~kvbus.client.api.options.GetOptions`."""
        return self._start(requests.get(Awaited, self._terms, key, options))

    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> ReplyFuture[PutReply]:
        """Delete a key, or with ``ctx`` what that covers.

        Options: :class:`~kvbus.client.api.options.WriteOptions` without ``ttl_ms``.
        """
        return self._start(requests.delete(Awaited, self._terms, key, ctx, options))

    def cas(self, key: Text, value: Text | None, *, rev: int, **options: Unpack[CasOptions]) -> ReplyFuture[PutReply]:
        """Write, or with no value delete, only if the key is still at revision ``rev``; 0: if it does not exist.

        For CP keyspaces. The failure is :class:`~kvbus.errors.Conflict`, whose ``details["rev"]`` is the present one.
        """
        return self._start(requests.cas(Awaited, self._terms, key, value, rev, options))

    def incr(
        self, key: Text, by: int = 1, *, id: Text | None = None, **options: Unpack[IncrementOptions]
    ) -> ReplyFuture[int]:
        """Add ``by`` to the number at ``key`` and return the new one; see :meth:`Client.incr`."""
        return self._start(requests.incr(Awaited, self._terms, key, by, id, options))

    async def get_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[GetOptions]
    ) -> list[GetReply | ClientError]:
        """Read many keys; each has its own reply or error, in the order of ``keys``.

        ``raise_on_error=True``: raise the first error instead, after the last answer. Without it an error that nobody
        has looked at is raised where the client's block ends; False leaves all to you.
        """
        operations = requests.gets(Gathered, self._terms, keys, options)
        return cast("list[GetReply | ClientError]", self._unread.settle(await self._gather(operations), raise_on_error))

    async def put_many(
        self, items: Items, *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[PutReply | ClientError]:
        """Write many items, ``(key, value)`` or ``(key, value, ctx)``; each has its own reply or error, in order.

        ``raise_on_error=True``: raise the first error instead, after the last answer. Without it an error that nobody
        has looked at is raised where the client's block ends; False leaves all to you.
        """
        operations = requests.puts(Gathered, self._terms, items, options)
        return cast("list[PutReply | ClientError]", self._unread.settle(await self._gather(operations), raise_on_error))

    async def delete_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[PutReply | ClientError]:
        """Delete many keys; errors as in :meth:`put_many`."""
        operations = [requests.delete(Gathered, self._terms, key, None, options) for key in keys]
        return cast("list[PutReply | ClientError]", self._unread.settle(await self._gather(operations), raise_on_error))

    async def modify(self, key: Text, merge: Merge, **options: Unpack[WriteOptions]) -> PutReply:
        """Read the siblings of ``key``, write what ``merge`` makes of them with their context.

        ``merge`` gets no value where the key is absent. A concurrent write stays as a sibling: the next call merges it.
        In a CP keyspace there are no siblings: ``merge`` is called again until nobody has written in between. Where
        that does not come about within the deadline, the failure is :class:`~kvbus.errors.Conflict`.
        Calls on one key through one client take turns, in their order; the wait counts for the deadline.

        Options: :class:`~kvbus.client.api.options.WriteOptions`.
        """
        change = Modification(self._terms, key, merge, options, random)
        queues, turn = self._turns(), asyncio.get_running_loop().create_future()
        try:
            if not queues.join(change.place, turn):
                begun = monotonic()
                await asyncio.wait([turn], timeout=change.patience)
                change.begin(turn.done(), monotonic() - begun)
            while change.reply is None:
                if change.pause:
                    await asyncio.sleep(change.pause)
                (outcome,) = await self._gather([change.request(Gathered, monotonic())])
                change.take(outcome, monotonic())
        finally:
            following = queues.leave(change.place, turn)
            if following is not None:
                following.set_result(None)
        return change.reply

    async def touch(self, key: Text, ttl_ms: int, **options: Unpack[TouchOptions]) -> bool:
        """Have a value live for ``ttl_ms`` from now on; see :meth:`Client.touch`."""
        try:
            await self.modify(key, same, ttl_ms=new_life(ttl_ms), **options)
        except Absent:
            return False
        return True

    def scan(
        self,
        prefix: Text = b"",
        *,
        with_values: bool = False,
        with_ttl: bool = False,
        page_keys: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncEntries:
        """Iterate over the keys with ``prefix``, partition by partition; ``page_keys`` (≤ 1000) are fetched at a time.

        ``with_ttl``, beside ``with_values``: tell in an entry's ``ttls_ms`` how long its values live on.
        ``degraded`` of what this returns tells, at the end, whether all of them are surely there.

        ::

            async for key, values, degraded in client.scan(b"user:", with_values=True):
                ...
        """
        scan = Scan(self._terms, prefix, with_values, page_keys, options, with_ttl)
        return AsyncEntries(scan, self._pages(scan))

    async def ping(self, **options: Unpack[NodeOptions]) -> None:
        """Ask any node for a sign of life."""
        await self._about_node("ping", PLAIN, options)

    async def hello(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return a node's name, cluster, version, keyspaces and limits."""
        return await self._about_node("hello", (("client", ASYNC_CLIENT_NAME), ("v", PROTOCOL_VERSION)), options)

    async def topology(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return the nodes and the owners of each partition, as a node knows them."""
        return await self._about_node("topology", PLAIN, options)

    async def stats(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return a node's counters and gauges by name."""
        return cast("Fields", (await self._about_node("stats", PLAIN, options)).get("stats", {}))

    async def admin(self, operation: str, fields: Fields | None = None, **options: Unpack[NodeOptions]) -> Fields:
        """Send ``admin.OPERATION`` with these request fields to one node; return its reply.

        It concerns the node that is asked: name it as the only address, with ``routing="direct"``.
        Source: PROTOCOL.md, "Faults".
        """
        return await self._about_node(f"admin.{operation}", tuple((fields or {}).items()), options)

    async def _pages(self, scan: Scan) -> AsyncGenerator[ScanEntry, None]:
        while not scan.finished:
            for entry in scan.take(await self._start(scan.next_page(Awaited))):
                yield entry

    async def _about_node(self, kind: str, fields: tuple[tuple[str, object], ...], options: NodeOptions) -> Fields:
        found: Fields = await self._start(requests.about_node(Awaited, self._terms, kind, fields, options))
        return found

    @abstractmethod
    def _start(self, operation: Awaited) -> ReplyFuture[Any]:
        """Submit an operation; return its future."""

    @abstractmethod
    async def _gather(self, operations: Sequence[Gathered]) -> list[Outcome]:
        """Run many operations; return their outcomes in order."""

    @abstractmethod
    def _turns(self) -> KeyQueues[asyncio.Future[None]]:
        """Return who waits for a turn to modify a key."""
