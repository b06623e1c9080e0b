"""Hash tags: the part of a key that selects its partition. Source: PROTOCOL.md, "Routing".

A keyspace's ``placement`` defines the *tag* of each key. Keys that have the same tag share a partition.
"""

from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.types import Partition

PLACEMENTS = ("keys", "tags", "one")
"""The values of the keyspace setting ``placement``. The first one is the default."""


def tag_of(placement: str, key: bytes) -> bytes:
    """Return the tag of ``key``, which is the whole key unless ``placement`` selects a part of it."""
    tag = prefix_tag(placement, key)
    return key if tag is None else tag


def prefix_tag(placement: str, prefix: bytes) -> bytes | None:
    """Return the tag of all keys that start with ``prefix``, or None if their tags can differ.

    With ``tags``, the tag lies between the first ``{`` and the next ``}`` and must not be empty, as in Redis Cluster.
    With ``one``, every key has the empty tag.
    """
    if placement == "tags":
        start = prefix.find(b"{") + 1
        if start and (end := prefix.find(b"}", start)) > start:
            return prefix[start:end]
    return b"" if placement == "one" else None


def key_partition(keyspace: str, placement: str, key: bytes, shift: int) -> Partition:
    """Return the partition of ``key``. ``shift`` comes from :func:`kvbus.core.placement.ring.partition_shift`."""
    return partition_of(key_hash(keyspace, tag_of(placement, key)), shift)


def prefix_partition(keyspace: str, placement: str, prefix: bytes, shift: int) -> Partition | None:
    """Return the partition of all keys that start with ``prefix``, or None if they can be in several partitions."""
    return None if prefix_tag(placement, prefix) is None else key_partition(keyspace, placement, prefix, shift)
