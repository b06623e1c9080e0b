"""Digests of a node's local replicas. Identical replicas have the same digest on every node."""

from collections.abc import Iterable
from hashlib import blake2b
from itertools import chain, starmap

from kvbus.core.capabilities import Capabilities
from kvbus.core.indexes.setting import KeepsIndexes
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.ports.engine import Engine
from kvbus.ports.mode import Mode

_DIGEST_BYTES = 8
# This bound sorts after every key of a partition, because all keys are shorter than it.
_AFTER_ALL_KEYS = b"\xff" * 2048


def replica_digests(
    engine: Engine, topology: Topology, node: NodeIndex, keyspace: Keyspace, capabilities: Capabilities, mode: Mode
) -> dict[int, str]:
    """Read every partition of ``keyspace`` that ``node`` owns, and return the hexadecimal digest of each.

    The digest of a Raft group's first partition also covers the group's indexes.

    Raises:
        CorruptionError: A replica is corrupt.
    """
    digests: dict[int, str] = {}
    indexed = mode if keyspace.indexes and isinstance(mode, KeepsIndexes) else None
    for partition, owners in enumerate(topology.owners_in(keyspace, capabilities)):
        if node in owners:
            head, others = keyspace.engine_head(partition), indexed.index_ranges(keyspace, partition) if indexed else []
            digests[partition] = _digest(engine, [(head, head + _AFTER_ALL_KEYS), *others])
    return digests


def _digest(engine: Engine, ranges: Iterable[tuple[bytes, bytes]]) -> str:
    digest = blake2b(digest_size=_DIGEST_BYTES)
    for key, record in chain.from_iterable(starmap(engine.scan, ranges)):
        if not record:
            # An interrupted CP delete leaves an empty record on one replica. The key counts as absent on all replicas,
            # so the empty record must not change the digest.
            continue
        digest.update(b"%d %d " % (len(key), len(record)))
        digest.update(key)
        digest.update(record)
    return digest.hexdigest()
