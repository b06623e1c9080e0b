"""The collection of the blocking client."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, Unpack

from kvbus.client.api.options import ReadOptions, WriteOptions
from kvbus.client.api.transactions import Transaction
from kvbus.client.collection.keys import Key, Part
from kvbus.client.collection.view import Item, ItemChange, Modifier, Page, Pager, TransactionWrites, View
from kvbus.client.replies import PutReply

if TYPE_CHECKING:
    from kvbus.client.sync.client import Client
    from kvbus.client.sync.watch import Changes

T = TypeVar("T")


class Collection(Generic[T]):
    """The values of one type under one key prefix. :meth:`Client.collection` creates it.

    A key is a string, or a tuple of strings, integers and UUIDs. The methods accept the options of the client's methods
    and raise their errors. They also raise :class:`kvbus.InvalidValue` for a value that does not fit the type, and
    :class:`kvbus.Siblings` for concurrent values if the collection has no ``merge`` function.
    """

    def __init__(self, client: Client, view: View[T]) -> None:
        self._client, self._view, self._stored = client, view, view.keys.encode

    def get(self, key: Key, **options: Unpack[ReadOptions]) -> T | None:
        """Return the value of ``key``, or None if the key does not exist."""
        reply = self._client.get(self._stored(key), **self._view.options(options))
        return self._view.decode(key, reply.values, reply.ctx)

    def get_many(self, keys: Iterable[Key], **options: Unpack[ReadOptions]) -> list[T | None]:
        """Return the value of each key, or None if it does not exist. The first error is raised."""
        keys = self._view.key_list(keys)
        replies = self._client.get_many(map(self._stored, keys), raise_on_error=True, **self._view.options(options))
        return [self._view.decode(key, reply.values, reply.ctx) for key, reply in zip(keys, replies, strict=True)]

    def __contains__(self, key: Key) -> bool:
        """Return whether ``key`` exists."""
        return self._client.exists(self._stored(key), keyspace=self._view.keyspace)

    def put(self, key: Key, value: T, **options: Unpack[WriteOptions]) -> PutReply:
        """Store ``value`` under ``key``."""
        return self._client.put(self._stored(key), self._view.encode(key, value), **self._view.options(options))

    def delete(self, key: Key, **options: Unpack[WriteOptions]) -> PutReply:
        """Delete ``key``."""
        return self._client.delete(self._stored(key), **self._view.options(options))

    def modify(self, key: Key, change: Callable[[T | None], T], **options: Unpack[WriteOptions]) -> T:
        """Replace a value with the result of ``change``, and return that result. See :meth:`Client.modify`.

        Args:
            key: The key.
            change: A function that receives the current value, or None if the key does not exist. It may run several
                times. If it raises an exception, nothing is written.
            **options: See :class:`~kvbus.client.api.options.WriteOptions`. Without ``ttl_ms``, the value keeps its TTL.
        """
        modifier = Modifier(self._view, key, change)
        self._client.modify(self._stored(key), modifier, **self._view.options(options))
        return modifier.value

    def page(
        self,
        parts: tuple[Part, ...] = (),
        *,
        cursor: str | None = None,
        limit: int = 100,
        **options: Unpack[ReadOptions],
    ) -> Page[T]:
        """Return one page of the keys that begin with ``parts``. They are sorted if they share a partition.

        Args:
            parts: The first parts of the keys. The default matches all keys.
            cursor: The cursor of the previous page. No cursor leads to keys that begin with other parts.
            limit: The number of items in a page.
            **options: See :class:`~kvbus.client.api.options.ReadOptions`. The deadline applies to each request.

        Raises:
            BadRequest: The cursor is malformed.
        """
        pager, page = Pager(self._view, parts, cursor, limit), None
        while page is None:
            page = pager.add(self._client.scan_page(**pager.next_scan(), **self._view.options(options)))
        return page

    def items(self, parts: tuple[Part, ...] = (), **options: Unpack[ReadOptions]) -> Iterator[Item[T]]:
        """Iterate over the keys that begin with ``parts``, with their values. ``for`` on the collection yields all."""
        entries = self._client.scan(self._view.keys.prefix_of(parts), with_values=True, **self._view.options(options))
        return map(self._view.item, entries)

    def __iter__(self) -> Iterator[Item[T]]:
        return self.items()

    def watch(self, parts: tuple[Part, ...] = (), **options: Any) -> ItemChanges[T]:
        """Watch the keys that begin with ``parts``. The options are those of :meth:`Client.watch`."""
        return ItemChanges(
            self._client.watch(self._view.keys.prefix_of(parts), **self._view.options(options)), self._view
        )

    def within(self, transaction: Transaction) -> CollectionInTransaction[T]:
        """Return the collection as the function of :meth:`Client.transact` reads and writes it."""
        return CollectionInTransaction(self._view, transaction)


class CollectionInTransaction(TransactionWrites[T]):
    """A collection inside :meth:`Client.transact`."""

    def __init__(self, view: View[T], transaction: Transaction) -> None:
        super().__init__(view, transaction)
        self._get = transaction.get

    def get(self, key: Key) -> T | None:
        """Return the value of ``key``, or None. The transaction commits only if the key has not changed since."""
        stored = self._get(self._view.keys.encode(key))
        return self._view.decode(key, () if stored is None else [stored])


class ItemChanges(Iterator[ItemChange[T]]):
    """The changes of a collection's watch. After an invalid value, the iteration can continue."""

    def __init__(self, changes: Changes, view: View[T]) -> None:
        self._changes, self._view = changes, view

    def __next__(self) -> ItemChange[T]:
        return self._view.change(next(self._changes))

    def close(self) -> None:
        """Stop the watch."""
        self._changes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
