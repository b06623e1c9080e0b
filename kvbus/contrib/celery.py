"""A result backend for Celery. Celery has no type annotations, so this adapter is kept separate."""

# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportIncompatibleMethodOverride=false

from __future__ import annotations

from collections.abc import Sequence
from os import urandom
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError

from kvbus.client import Client
from kvbus.client.url import parse_url
from kvbus.contrib.expiring_values import shared_client, to_ttl_ms
from kvbus.contrib.outages import through_failover
from kvbus.errors import ConfigError, TooLarge

_CLIENT_OPTIONS = ("key", "deadline_ms")
_ID_BYTES = 16


class KvbusBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """A Celery result backend that stores results, groups and chord counters in a CP keyspace.

    Celery selects it for a ``result_backend`` such as ``kvbus://db1:7400,db2:7400/jobs``. The entries ``key`` and
    ``deadline_ms`` of ``result_backend_transport_options`` are passed to :class:`kvbus.Client`. A task whose result
    exceeds the keyspace's value limit fails with ``EncodeError``.
    """

    implements_incr = supports_autoexpire = supports_native_join = supports_result_compression = True

    app: Any
    url: Any
    expires: Any

    @property
    def _client(self) -> Client:
        options = self.app.conf.result_backend_transport_options
        return shared_client(self.url, **{name: options[name] for name in _CLIENT_OPTIONS if name in options})

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        backend: Any = super()
        return backend.__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL. Celery's own method cannot parse one with several nodes.

        Args:
            include_password: Ignored, because the URL cannot contain a password.
        """
        url: str = self.url
        try:
            parse_url(url)
        except ConfigError:
            # Celery prints the result before it uses the backend, and an invalid URL may contain a secret.
            return "kvbus://"
        return url

    def get(self, key: bytes) -> bytes | None:
        """Return a value, or None if there is none.

        Args:
            key: The key.
        """
        return self.mget([key])[0]

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None if it has none.

        Args:
            keys: The keys.

        Raises:
            ConfigError: The keyspace is not a CP keyspace.
        """
        replies = through_failover(lambda: self._client.get_many(keys, raise_on_error=True))
        if any(reply.rev is None for reply in replies):
            raise ConfigError("Celery's results need a CP keyspace; create one with: kvbus keyspace add NAME --mode cp")
        return [reply.value for reply in replies]

    def set(self, key: bytes, value: str | bytes) -> None:
        """Store a value until ``result_expires``.

        Args:
            key: The key.
            value: The value.

        Raises:
            EncodeError: The value is too large. For a task's result, Celery then records a failure.
        """
        # With an idempotency key, an attempt that has timed out cannot overwrite a later state of the task.
        write_id, ttl_ms = urandom(_ID_BYTES), _ttl_ms(self.expires)
        try:
            through_failover(lambda: self._client.txn(put={key: value}, id=write_id, ttl_ms=ttl_ms))
        except TooLarge as error:
            raise EncodeError(f"kvbus cannot store the result: {error}") from error

    def delete(self, key: bytes) -> None:
        """Delete a value.

        Args:
            key: The key.
        """
        through_failover(lambda: self._client.delete(key))

    def incr(self, key: bytes) -> int:
        """Count a finished task of a chord exactly once, and return the count.

        Args:
            key: The key of the chord's counter.
        """
        write_id, ttl_ms = urandom(_ID_BYTES), _ttl_ms(self.expires)
        return through_failover(lambda: self._client.incr(key, id=write_id, ttl_ms=ttl_ms))

    def expire(self, key: bytes, value: float | None) -> None:
        """Set a value's TTL.

        Args:
            key: The key.
            value: The TTL in seconds. None and 0 leave it unchanged.
        """
        if ttl_ms := _ttl_ms(value):
            through_failover(lambda: self._client.touch(key, ttl_ms))

    def _store_result(self, task_id: str, result: Any, state: str, traceback: Any = None, *args: Any, **kw: Any) -> Any:
        """Store a task's state. A failure that is too large loses its details, or the task would stay pending."""
        backend: Any = super()
        try:
            return backend._store_result(task_id, result, state, traceback, *args, **kw)
        except EncodeError as error:
            if state not in states.EXCEPTION_STATES:
                raise
            return backend._store_result(task_id, backend.prepare_exception(error), state)


def _ttl_ms(seconds: float | None) -> int | None:
    return max(1, to_ttl_ms(seconds)) if seconds else None
