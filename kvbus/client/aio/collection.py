"""The collection of the asyncio client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, Unpack

from kvbus.client.api.options import ReadOptions, WriteOptions
from kvbus.client.api.scan import AsyncEntries
from kvbus.client.api.transactions import AsyncTransaction
from kvbus.client.collection.keys import Key, Part
from kvbus.client.collection.view import Item, ItemChange, Modifier, Page, Pager, TransactionWrites, View
from kvbus.client.replies import PutReply

if TYPE_CHECKING:
    from kvbus.client.aio.client import AsyncClient
    from kvbus.client.aio.watch import AsyncChanges

T = TypeVar("T")


class AsyncCollection(Generic[T]):
    """A :class:`Collection` whose methods must be awaited. :meth:`AsyncClient.collection` creates it."""

    def __init__(self, client: AsyncClient, view: View[T]) -> None:
        self._client, self._view, self._stored = client, view, view.keys.encode

    async def get(self, key: Key, **options: Unpack[ReadOptions]) -> T | None:
        """See :meth:`Collection.get`."""
        reply = await self._client.get(self._stored(key), **self._view.options(options))
        return self._view.decode(key, reply.values, reply.ctx)

    async def get_many(self, keys: Iterable[Key], **options: Unpack[ReadOptions]) -> list[T | None]:
        """See :meth:`Collection.get_many`."""
        keys, view = self._view.key_list(keys), self._view
        replies = await self._client.get_many(map(self._stored, keys), raise_on_error=True, **view.options(options))
        return [view.decode(key, reply.values, reply.ctx) for key, reply in zip(keys, replies, strict=True)]

    async def put(self, key: Key, value: T, **options: Unpack[WriteOptions]) -> PutReply:
        """See :meth:`Collection.put`."""
        return await self._client.put(self._stored(key), self._view.encode(key, value), **self._view.options(options))

    async def delete(self, key: Key, **options: Unpack[WriteOptions]) -> PutReply:
        """See :meth:`Collection.delete`."""
        return await self._client.delete(self._stored(key), **self._view.options(options))

    async def modify(self, key: Key, change: Callable[[T | None], T], **options: Unpack[WriteOptions]) -> T:
        """See :meth:`Collection.modify`. ``change`` is an ordinary function."""
        modifier = Modifier(self._view, key, change)
        await self._client.modify(self._stored(key), modifier, **self._view.options(options))
        return modifier.value

    async def page(
        self,
        parts: tuple[Part, ...] = (),
        *,
        cursor: str | None = None,
        limit: int = 100,
        **options: Unpack[ReadOptions],
    ) -> Page[T]:
        """See :meth:`Collection.page`."""
        pager, page = Pager(self._view, parts, cursor, limit), None
        while page is None:
            page = pager.add(await self._client.scan_page(**pager.next_scan(), **self._view.options(options)))
        return page

    def items(self, parts: tuple[Part, ...] = (), **options: Unpack[ReadOptions]) -> AsyncIterator[Item[T]]:
        """See :meth:`Collection.items`. Use ``async for``."""
        entries = self._client.scan(self._view.keys.prefix_of(parts), with_values=True, **self._view.options(options))
        return _Items(entries, self._view)

    def __aiter__(self) -> AsyncIterator[Item[T]]:
        return self.items()

    def watch(self, parts: tuple[Part, ...] = (), **options: Any) -> AsyncItemChanges[T]:
        """Watch the keys that begin with ``parts``. The options are those of :meth:`AsyncClient.watch`."""
        view = self._view
        return AsyncItemChanges(self._client.watch(view.keys.prefix_of(parts), **view.options(options)), view)

    def within(self, transaction: AsyncTransaction) -> AsyncCollectionInTransaction[T]:
        """See :meth:`Collection.within`."""
        return AsyncCollectionInTransaction(self._view, transaction)


class AsyncCollectionInTransaction(TransactionWrites[T]):
    """A collection inside :meth:`AsyncClient.transact`. Only ``get`` must be awaited."""

    def __init__(self, view: View[T], transaction: AsyncTransaction) -> None:
        super().__init__(view, transaction)
        self._get = transaction.get

    async def get(self, key: Key) -> T | None:
        """Return the value of ``key``, or None. The transaction commits only if the key has not changed since."""
        stored = await self._get(self._view.keys.encode(key))
        return self._view.decode(key, () if stored is None else [stored])


class _Items(AsyncIterator[Item[T]]):
    """The items of a scan. Unlike a generator, the iteration can continue after an invalid value."""

    def __init__(self, entries: AsyncEntries, view: View[T]) -> None:
        self._entries, self._view = entries, view

    async def __anext__(self) -> Item[T]:
        return self._view.item(await anext(self._entries))

    async def aclose(self) -> None:
        await self._entries.aclose()


class AsyncItemChanges(AsyncIterator[ItemChange[T]]):
    """The changes of a collection's watch. ``async with`` waits until the watch has started."""

    def __init__(self, changes: AsyncChanges, view: View[T]) -> None:
        self._changes, self._view = changes, view

    async def __anext__(self) -> ItemChange[T]:
        return self._view.change(await anext(self._changes))

    async def aclose(self) -> None:
        """Stop the watch."""
        await self._changes.aclose()

    async def __aenter__(self) -> Self:
        await self._changes.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
