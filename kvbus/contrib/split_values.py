"""Values of any size in a CP keyspace. A value that exceeds the keyspace's limit is stored in parts.

The key of such a value holds a *manifest*: a marker, the random id of the write and the number of parts. The key of a
part is the value's key, ``PART_SEPARATOR``, that id and the part's number. The parts are written before the manifest
and never change, so a reader sees one whole value.
"""

from collections.abc import Callable, Sequence
from functools import partial
from os import urandom
from typing import Any

from kvbus.client import Client, GetReply
from kvbus.client.api.failover import ID_BYTES
from kvbus.client.facts import ClusterFacts
from kvbus.contrib.outages import through_failover
from kvbus.errors import ConfigError, TooLarge

PART_SEPARATOR = b"\0part/"
_MANIFEST = b"\0kvbus-parts "
_EXTRA_TTL_MS = 600_000
"""The parts outlive their manifest by this time, because they are written before it."""
_BATCH_BYTES = 2 << 20


class SplitValues:
    """The values of one keyspace. Writes wait for a failover, and a read waits for ``read_seconds()``."""

    def __init__(self, client: Client, read_seconds: Callable[[], float]) -> None:
        self._client, self._read_seconds = client, read_seconds

    def read(self, keys: Sequence[bytes], *, with_ttl: bool = False) -> list[GetReply]:
        """Return what is stored under the keys themselves, which may be manifests."""
        replies = through_failover(
            lambda: self._client.get_many(keys, raise_on_error=True, with_ttl=with_ttl), self._read_seconds()
        )
        if any(reply.rev is None for reply in replies):
            raise ConfigError("Celery's results need a CP keyspace; create one with: kvbus keyspace add NAME --mode cp")
        return replies

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None if it has none."""
        return [self._whole(key, reply.value) for key, reply in zip(keys, self.read(keys), strict=True)]

    def set(
        self, key: bytes, value: bytes, ttl_ms: int | None, *, may_split: bool = True, write_id: bytes | None = None
    ) -> None:
        """Store a value. Without ``may_split``, a value above the keyspace's limit raises ``TooLarge``.

        A caller that repeats the call after an error must pass the same ``write_id`` each time.
        """
        try:
            self._replace(key, value, ttl_ms, write_id)
        except TooLarge:
            if not may_split:
                raise
            size = self._value_bytes()
            parts = [value[start : start + size] for start in range(0, len(value), size)]
            manifest = b"%b%b %d" % (_MANIFEST, urandom(ID_BYTES).hex().encode(), len(parts))
            items, step = list(zip(_part_keys(key, manifest), parts, strict=True)), max(1, _BATCH_BYTES // size)
            put_many = partial(self._client.put_many, ttl_ms=ttl_ms and ttl_ms + _EXTRA_TTL_MS, raise_on_error=True)
            for start in range(0, len(items), step):
                through_failover(partial(put_many, items[start : start + step]))
            self._replace(key, manifest, ttl_ms, write_id)

    def delete(self, key: bytes, write_id: bytes | None = None) -> None:
        self._replace(key, None, None, write_id)

    def touch(self, key: bytes, ttl_ms: int) -> None:
        for part in _part_keys(key, through_failover(lambda: self._client.get(key)).value):
            through_failover(partial(self._client.touch, part, ttl_ms + _EXTRA_TTL_MS))
        through_failover(lambda: self._client.touch(key, ttl_ms))

    def _replace(self, key: bytes, stored: bytes | None, ttl_ms: int | None, write_id: bytes | None) -> None:
        """Write or delete a key, and delete the parts of its previous value."""
        write: dict[str, Any] = {"delete": [key]} if stored is None else {"put": {key: (stored, ttl_ms)}}
        # With an idempotency key, an attempt that has timed out cannot overwrite a later value.
        reply = through_failover(partial(self._client.txn, get=[key], id=write_id or urandom(ID_BYTES), **write))
        # A replayed transaction reads the new value. The earlier parts are then left to their TTL.
        if not reply.replayed and (parts := _part_keys(key, reply.reads[0].value)):
            through_failover(lambda: self._client.delete_many(parts, raise_on_error=True))

    def _whole(self, key: bytes, stored: bytes | None) -> bytes | None:
        while part_keys := _part_keys(key, stored):
            parts = [reply.value for reply in self.read(part_keys)]
            if None not in parts:
                return b"".join(filter(None, parts))
            # The value was replaced or deleted during the read, or it has expired.
            manifest, stored = stored, self.read([key])[0].value
            if stored == manifest:
                return None
        return stored

    def _value_bytes(self) -> int:
        return ClusterFacts(through_failover(self._client.hello)).keyspace(self._client.keyspace).value_bytes


def _part_keys(key: bytes, stored: bytes | None) -> list[bytes]:
    if stored is None or not stored.startswith(_MANIFEST):
        return []
    write_id, count = stored.removeprefix(_MANIFEST).split()
    return [b"%b%b%b/%d" % (key, PART_SEPARATOR, write_id, number) for number in range(int(count))]
