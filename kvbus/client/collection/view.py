"""The parts of a collection that perform no I/O, and the types that its methods return."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar, cast
from zlib import crc32

from kvbus.client.api.scan import ScanPage
from kvbus.client.api.transactions import AsyncTransaction, Transaction
from kvbus.client.api.watch import Change
from kvbus.client.collection.keys import Key, KeyFormat, Part
from kvbus.client.failures import InvalidValue, Siblings
from kvbus.client.replies import ScanEntry
from kvbus.client.values.json_codec import JsonCodec
from kvbus.errors import BadRequest

T = TypeVar("T")
_MAX_SCAN_KEYS = 1000


class Item(NamedTuple, Generic[T]):
    """A key of a collection and its value."""

    key: Key
    value: T


class Page(NamedTuple, Generic[T]):
    """One page of a collection.

    Attributes:
        items: The keys and values. Only the last page has fewer than ``limit``.
        cursor: The position of the next page, or None after the last page. It needs no escaping in a URL.
        degraded: Whether keys may be missing because too few replicas responded.
    """

    items: list[Item[T]]
    cursor: str | None
    degraded: bool


class ItemChange(NamedTuple, Generic[T]):
    """The new state of a watched key, or a heartbeat.

    Attributes:
        key: The key. None means that the watch has caught up.
        value: The value, or None if the key was deleted or has expired.
    """

    key: Key | None
    value: T | None


class View(Generic[T]):
    """Converts the keys and values of one collection."""

    def __init__(
        self,
        prefix: str,
        value_type: object,
        keyspace: str,
        hash_tag: bool,
        merge: Callable[[list[T]], T] | None,
        exact: bool,
    ) -> None:
        self.keys, self.keyspace = KeyFormat(prefix, hash_tag=hash_tag), keyspace
        self._codec, self._merge = JsonCodec[T](value_type, exact), merge

    def options(self, options: Mapping[str, object]) -> dict[str, Any]:
        """Return the options for a method of the client."""
        if "keyspace" in options:
            raise TypeError("a collection has one keyspace; pass keyspace to collection()")
        return {**options, "keyspace": self.keyspace}

    def key_list(self, keys: Iterable[Key]) -> list[Key]:
        """Reject a single key in place of several, because its characters or parts would be taken for keys."""
        if isinstance(keys, str | tuple):
            raise TypeError(f"get_many() takes a list of keys, not a {type(keys).__name__}; for one key, use get()")
        return list(keys)

    def encode(self, key: Key, value: T) -> bytes:
        if value is None:
            raise InvalidValue(key, "None stands for a missing key, and was not stored; use delete to remove the key")
        return self._codec.encode(key, value)

    def decode(self, key: Key, values: Sequence[bytes], ctx: bytes | None = None) -> T | None:
        if len(values) < 2:
            return self._codec.decode(key, values[0]) if values else None
        if self._merge is None:
            error = Siblings(values, ctx)
            error.add_note(f"The key is {key!r}. Give the collection a merge function, or put a new value.")
            raise error
        return self._merge([self._codec.decode(key, value) for value in values])

    def item(self, entry: ScanEntry) -> Item[T]:
        key = self.keys.decode(entry.key)
        # A set or a map has no values, and is reported like a value that is not JSON.
        return Item(key, cast("T", self.decode(key, entry.values or [b""])))

    def change(self, change: Change) -> ItemChange[T]:
        if change.key is None:
            return ItemChange(None, None)
        key = self.keys.decode(change.key)
        return ItemChange(key, self.decode(key, change.values, change.ctx))


class Modifier(Generic[T]):
    """The function that ``modify`` passes to the client. ``value`` is the latest result of ``change``."""

    value: T

    def __init__(self, view: View[T], key: Key, change: Callable[[T | None], T]) -> None:
        self._view, self._key, self._change = view, key, change

    def __call__(self, values: list[bytes]) -> bytes:
        self.value = self._change(self._view.decode(self._key, values))
        return self._view.encode(self._key, self.value)


class Pager(Generic[T]):
    """Fills one page from the pages of a scan, which may be short or empty."""

    def __init__(self, view: View[T], parts: tuple[Part, ...], cursor: str | None, limit: int) -> None:
        if type(limit) is not int or limit < 1:
            raise ValueError(f"limit must be an integer above 0, not {limit!r}")
        self._view, self._prefix, self._limit = view, view.keys.prefix_of(parts), limit
        # A scan can continue from the position of another scan, and would then omit keys. A page's cursor therefore
        # begins with a checksum of what it lists.
        self._checksum = crc32(self._prefix, crc32(view.keyspace.encode())).to_bytes(4)
        self._cursor = None if cursor in (None, "") else self._position_in(cursor)
        self._items: list[Item[T]] = []
        self._is_degraded = False

    def _position_in(self, cursor: object) -> bytes:
        """Return the scan's cursor that a page's cursor contains."""
        if isinstance(cursor, str):
            with suppress(ValueError):
                decoded = b64decode(cursor + "=" * (-len(cursor) % 4), "-_", validate=True)
                if decoded.startswith(self._checksum) and (position := decoded.removeprefix(self._checksum)):
                    return position
        raise BadRequest("cursor must be the cursor of an earlier page of this collection, with the same first parts")

    def next_scan(self) -> dict[str, Any]:
        """Return the arguments of ``scan_page``. Once the page is full, a scan only looks for a further key."""
        missing = self._limit - len(self._items)
        return {
            "prefix": self._prefix,
            "cursor": self._cursor,
            "with_values": missing > 0,
            "page_keys": min(max(missing, 1), _MAX_SCAN_KEYS),
        }

    def add(self, scanned: ScanPage) -> Page[T] | None:
        """Process the result of ``scan_page``, and return the page if it is complete."""
        self._is_degraded |= scanned.degraded
        if self._cursor is not None and scanned.entries and len(self._items) >= self._limit:
            cursor = urlsafe_b64encode(self._checksum + self._cursor).decode().rstrip("=")
            return Page(self._items, cursor, self._is_degraded)
        self._items += map(self._view.item, scanned.entries)
        self._cursor = scanned.cursor
        return Page(self._items, None, self._is_degraded) if scanned.cursor is None else None


class TransactionWrites(Generic[T]):
    """The writes of a collection inside ``transact``."""

    def __init__(self, view: View[T], transaction: Transaction | AsyncTransaction) -> None:
        if transaction.keyspace != view.keyspace:
            raise BadRequest(
                f"the transaction uses the keyspace {transaction.keyspace}, but the collection is in {view.keyspace}; "
                f"pass keyspace={view.keyspace!r} to transact"
            )
        self._view, self._writer = view, transaction

    def put(self, key: Key, value: T, *, ttl_ms: int | None = None, keep_ttl: bool = False) -> None:
        """Write a value when the transaction commits. See :meth:`kvbus.Transaction.put`."""
        self._writer.put(self._view.keys.encode(key), self._view.encode(key, value), ttl_ms=ttl_ms, keep_ttl=keep_ttl)

    def delete(self, key: Key) -> None:
        """Delete a key when the transaction commits."""
        self._writer.delete(self._view.keys.encode(key))
