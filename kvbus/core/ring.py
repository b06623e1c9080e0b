"""An alias of :mod:`kvbus.core.placement.ring` that keeps the imports of plug-ins working."""

from kvbus.core.placement.ring import (
    HASH_BITS,
    MAX_PARTITIONS,
    RING_BITS,
    TOKENS_PER_NODE,
    Ring,
    key_hash,
    node_tokens,
    partition_of,
    partition_position,
    partition_shift,
)

__all__ = [
    "HASH_BITS",
    "MAX_PARTITIONS",
    "RING_BITS",
    "TOKENS_PER_NODE",
    "Ring",
    "key_hash",
    "node_tokens",
    "partition_of",
    "partition_position",
    "partition_shift",
]
