"""Digests of a node's local replicas. Identical replicas have the same digest on every node."""

from hashlib import blake2b

from kvbus.core.capabilities import Capabilities
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.ports.engine import Engine

_DIGEST_BYTES = 8
# This bound sorts after every key of a partition, because all keys are shorter than it.
_AFTER_ALL_KEYS = b"\xff" * 2048


def replica_digests(
    engine: Engine, topology: Topology, node: NodeIndex, keyspace: Keyspace, capabilities: Capabilities
) -> dict[int, str]:
    """Read every partition of ``keyspace`` that ``node`` owns, and return the hexadecimal digest of each.

    Raises:
        CorruptionError: A replica is corrupt.
    """
    return {
        partition: _digest(engine, keyspace.engine_head(partition))
        for partition, owners in enumerate(topology.owners_in(keyspace, capabilities))
        if node in owners
    }


def _digest(engine: Engine, prefix: bytes) -> str:
    digest = blake2b(digest_size=_DIGEST_BYTES)
    for key, record in engine.scan(prefix, prefix + _AFTER_ALL_KEYS):
        if not record:
            # An interrupted CP delete leaves an empty record on one replica. The key counts as absent on all replicas,
            # so the empty record must not change the digest.
            continue
        digest.update(b"%d %d " % (len(key), len(record)))
        digest.update(key)
        digest.update(record)
    return digest.hexdigest()
