"""A cache backend for cachelib, which Flask-Session and Flask-Caching use."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from cachelib import BaseCache
from cachelib.serializers import BaseSerializer

from kvbus.contrib.expiring_values import ExpiringValues, connect


class KvbusCache(BaseCache):
    """A cache that stores its values in a kvbus keyspace, where all processes share them.

    Args:
        location: A URL such as ``kvbus://db1:7400,db2:7400/sessions``, or a list of node addresses.
        default_timeout: The default TTL in seconds. 0 means no expiry.
        key_prefix: The prefix of all keys. :meth:`clear` deletes only the keys with this prefix.
        ignore_delete_many_errors: Passed to cachelib's ``BaseCache``.
        **options: Additional arguments for :class:`kvbus.Client`.
    """

    serializer: Any = BaseSerializer()

    def __init__(
        self,
        location: str | Sequence[str],
        default_timeout: int | timedelta = 300,
        key_prefix: str = "cache/",
        ignore_delete_many_errors: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self._values = ExpiringValues(connect(location, **options), key_prefix)

    def get(self, key: str) -> Any:
        """Read a value.

        Args:
            key: The cache key.

        Returns:
            The value, or None if the key is not cached.
        """
        return self._load(self._values.get(key))

    def get_many(self, *keys: str) -> list[Any]:
        """Read several values.

        Args:
            *keys: The cache keys.

        Returns:
            The value of each key, in order, with None for a key that is not cached.
        """
        return list(map(self._load, self._values.get_many(keys)))

    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Store a value, replacing any existing one.

        Args:
            key: The cache key.
            value: The value to store.
            timeout: The TTL in seconds. 0 means no expiry, and None selects the default timeout.

        Returns:
            True, unless the value could not be serialized.
        """
        data = self.serializer.dumps(value)
        if data is not None:
            self._values.set(key, data, self._ttl_ms(timeout))
        return data is not None

    def set_many(self, mapping: dict[str, Any], timeout: int | timedelta | None = None) -> list[str]:
        """Store several values.

        Args:
            mapping: The values to store, by key.
            timeout: The TTL in seconds. 0 means no expiry, and None selects the default timeout.

        Returns:
            The keys that were stored.
        """
        dumped = {key: self.serializer.dumps(value) for key, value in mapping.items()}
        values = {key: data for key, data in dumped.items() if data is not None}
        failed = self._values.set_many(values, self._ttl_ms(timeout))
        return [key for key in values if key not in failed]

    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Store a value only if the key is not cached. In an AP keyspace, two concurrent calls may both succeed.

        Args:
            key: The cache key.
            value: The value to store.
            timeout: The TTL in seconds. 0 means no expiry, and None selects the default timeout.

        Returns:
            Whether the value was stored.
        """
        data = self.serializer.dumps(value)
        return data is not None and self._values.add(key, data, self._ttl_ms(timeout))

    def delete(self, key: str) -> bool:
        """Delete a value.

        Args:
            key: The cache key.

        Returns:
            Whether the key was cached.
        """
        return self._values.delete(key)

    def has(self, key: str) -> bool:
        """Check whether a key is cached.

        Args:
            key: The cache key.

        Returns:
            True if the key has a value.
        """
        return self._values.get(key) is not None

    def clear(self) -> bool:
        """Delete all values whose keys begin with the prefix."""
        self._values.clear()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        """Add ``delta`` to a number. A missing key counts as 0.

        Args:
            key: The cache key.
            delta: The amount.

        Returns:
            The new number.
        """
        number = 0

        def add(found: bytes | None) -> bytes:
            nonlocal number
            number = (self._load(found) or 0) + delta
            return bytes(self.serializer.dumps(number))

        self._values.modify(key, add, self._ttl_ms(None))
        return number

    def dec(self, key: str, delta: int = 1) -> int:
        """Subtract ``delta`` from a number. A missing key counts as 0.

        Args:
            key: The cache key.
            delta: The amount.

        Returns:
            The new number.
        """
        return self.inc(key, -delta)

    def _load(self, data: bytes | None) -> Any:
        return None if data is None else self.serializer.loads(data)

    def _ttl_ms(self, timeout: int | timedelta | None) -> int | None:
        seconds = self._normalize_timeout(timeout)
        return seconds * 1000 if seconds > 0 else None
