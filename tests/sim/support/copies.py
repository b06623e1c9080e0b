"""Helpers that store records directly in a node's replica, as if earlier writes had created them."""

from collections.abc import Mapping

from kvbus.core.placement.ring import key_hash, partition_of
from kvbus_modes.ap.versions.context import ENTRY
from kvbus_modes.ap.versions.record import encode_one
from tests.sim.support.bench import Bench


def version(
    value: bytes | None, *, server: int = 9, epoch: int = 5, expiry_ms: int | None = None, context: bytes = b""
) -> bytes:
    """Return a record with one version. A value of None creates a tombstone."""
    return encode_one(ENTRY.pack(server, epoch, 1), context, 5, expiry_ms, value)


def store(world: Bench, node: int, records: Mapping[bytes, bytes]) -> None:
    """Store ``records``, which are indexed by user key, in the replica of ``node``."""
    keys: list[bytes] = []
    for key in records:
        partition = partition_of(key_hash(world.keyspace.name, key), world.topology.shift)
        keys.append(world.keyspace.engine_head(partition) + key)
    world.engines[node].apply(keys, list(records.values()))
    world.engines[node].commit()
