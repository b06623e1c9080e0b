"""Values with a TTL under a common key prefix. The cache backends are built on this module."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from kvbus.client import Client, GetReply
from kvbus.errors import ClientError, RequestTimeout, TooLarge

FOR_EVER_MS = 1 << 46
"""The longest TTL that a request can carry, about two thousand years."""

Result = TypeVar("Result")


class Present(Exception):
    """The key already has a value."""


class Missing(Exception):
    """The key has no value."""


def connect(location: str | Sequence[str], **options: Any) -> Client:
    """Open a client.

    Args:
        location: A URL such as ``kvbus://db1:7400,db2:7400/sessions``, or a list of node addresses.
        **options: Additional arguments for :class:`kvbus.Client`.

    Returns:
        The new client.
    """
    if isinstance(location, str) and location.startswith("kvbus://"):
        return Client.from_url(location, **options)
    return Client(location, **options)


class ExpiringValues:
    """The values of one cache. If a key has siblings, every reader gets the same one.

    Args:
        client: The client to use.
        prefix: The prefix of all keys in this cache.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix

    def get(self, key: str) -> bytes | None:
        """Read a value.

        Args:
            key: The cache key.

        Returns:
            The value, or None if the key is not cached.
        """
        return _value(self._client.get(self._prefix + key))

    def get_many(self, keys: Iterable[str]) -> list[bytes | None]:
        """Read several values.

        Args:
            keys: The cache keys.

        Returns:
            The value of each key, in order, with None for a key that is not cached.
        """
        return list(map(_value, self._client.get_many(self._prefixed(keys), raise_on_error=True)))

    def set(self, key: str, value: bytes, ttl_ms: int | None) -> None:
        """Store a value, replacing any existing one.

        Args:
            key: The cache key.
            value: The value to store.
            ttl_ms: The TTL in milliseconds, or None for no expiry.

        Raises:
            TooLarge: The value is too large. The previous value is deleted, because it is out of date.
        """
        try:
            _retry_on_timeout(lambda: self._client.put(self._prefix + key, value, ttl_ms=ttl_ms))
        except TooLarge:
            self._client.delete(self._prefix + key)
            raise

    def set_many(self, values: Mapping[str, bytes], ttl_ms: int | None) -> list[str]:
        """Store several values.

        Args:
            values: The values to store, by key.
            ttl_ms: The TTL in milliseconds, or None for no expiry.

        Returns:
            The keys that could not be stored.
        """
        items = [(self._prefix + key, value) for key, value in values.items()]
        outcomes = self._client.put_many(items, ttl_ms=ttl_ms, raise_on_error=False)
        return [key for key, outcome in zip(values, outcomes, strict=True) if isinstance(outcome, ClientError)]

    def add(self, key: str, value: bytes, ttl_ms: int | None) -> bool:
        """Store a value only if the key is not cached. In an AP keyspace, two concurrent calls may both succeed.

        Args:
            key: The cache key.
            value: The value to store.
            ttl_ms: The TTL in milliseconds, or None for no expiry.

        Returns:
            Whether the value was stored.
        """

        def first(found: bytes | None) -> bytes:
            if found is not None:
                raise Present
            return value

        try:
            _retry_on_timeout(lambda: self.modify(key, first, ttl_ms))
        except Present:
            return False
        return True

    def modify(self, key: str, change: Callable[[bytes | None], bytes], ttl_ms: int | None = None) -> None:
        """Replace a value with the result of ``change``.

        Args:
            key: The cache key.
            change: A function that receives the current value, or None if there is none, and returns the new value.
            ttl_ms: The new TTL in milliseconds, or None to keep the remaining TTL.
        """
        self._client.modify(self._prefix + key, lambda found: change(found[0] if found else None), ttl_ms=ttl_ms)

    def touch(self, key: str, ttl_ms: int | None) -> bool:
        """Set a value's TTL, counted from now.

        Args:
            key: The cache key.
            ttl_ms: The TTL in milliseconds, or None for no expiry.

        Returns:
            Whether the key was cached.
        """

        def same(found: bytes | None) -> bytes:
            if found is None:
                raise Missing
            return found

        try:
            self.modify(key, same, ttl_ms or FOR_EVER_MS)
        except Missing:
            return False
        return True

    def delete(self, key: str) -> bool:
        """Delete a value.

        Args:
            key: The cache key.

        Returns:
            Whether the key was cached.
        """
        found = self.get(key)
        self.delete_many([key])
        return found is not None

    def delete_many(self, keys: Iterable[str]) -> None:
        """Delete several values.

        Args:
            keys: The cache keys.
        """
        whole = self._prefixed(keys)
        _retry_on_timeout(lambda: self._client.delete_many(whole, raise_on_error=True))

    def clear(self) -> None:
        """Delete all values whose keys start with the prefix."""
        self._client.delete_many([entry.key for entry in self._client.scan(self._prefix)], raise_on_error=True)

    def _prefixed(self, keys: Iterable[str]) -> list[str]:
        return [self._prefix + key for key in keys]


def _retry_on_timeout(write: Callable[[], Result]) -> Result:
    """Call ``write``, and retry once after a timeout, which usually means that a node failed during the write."""
    try:
        return write()
    except RequestTimeout:
        return write()


def _value(reply: GetReply | ClientError) -> bytes | None:
    if isinstance(reply, ClientError):
        raise reply
    return reply.values[0] if reply.values else None
