"""The mapping from a keyspace's user keys to engine keys and replica sets.

An engine key is the user key prefixed with the keyspace's number and the partition.
"""

from collections.abc import Sequence
from typing import NamedTuple

import mmh3

from kvbus.core.keyspace import Keyspace
from kvbus.core.placement.tags import tag_of
from kvbus.core.quorum import ReplicaSet
from kvbus.core.request import RequestColumns
from kvbus.core.topology import Topology

_hash128 = mmh3.mmh3_x64_128_uintdigest


class Located(NamedTuple):
    """Operations whose keys have the same replicas, and their engine keys."""

    replicas: ReplicaSet
    columns: RequestColumns
    engine_keys: list[bytes]

    def select(self, chosen: Sequence[int]) -> Located:
        """Return the operations at the indices ``chosen``."""
        keys = self.engine_keys
        return Located(self.replicas, self.columns.select(chosen), [keys[index] for index in chosen])


class Locator:
    """Finds the partitions of one keyspace's keys under one topology."""

    def __init__(self, topology: Topology, keyspace: Keyspace) -> None:
        self.keyspace = keyspace
        self._prefix = keyspace.hash_prefix
        self._is_tagged = keyspace.placement != "keys"
        self._shift = topology.shift
        self._topology = topology
        self._heads = [keyspace.engine_head(partition) for partition in range(topology.partitions)]
        self._last = topology.partitions - 1

    def engine_key(self, key: bytes) -> bytes:
        tag = tag_of(self.keyspace.placement, key) if self._is_tagged else key
        return self._heads[_hash128(self._prefix + tag) >> self._shift & self._last] + key

    def engine_keys(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the engine key of each user key."""
        prefix, shift, heads, last = self._prefix, self._shift, self._heads, self._last
        if self._is_tagged:
            pairs = zip(self._tags(keys), keys, strict=True)
            return [heads[_hash128(prefix + tag) >> shift & last] + key for tag, key in pairs]
        return [heads[_hash128(prefix + key) >> shift & last] + key for key in keys]

    def _tags(self, keys: Sequence[bytes]) -> list[bytes]:
        placement = self.keyspace.placement
        return [tag_of(placement, key) for key in keys]

    def locate(self, columns: RequestColumns) -> list[Located]:
        """Split the batch ``columns`` by replica set, preserving the order of the operations within each part."""
        # The partition is the top bits of the hash's first 64-bit word, which is the low half of this integer.
        tags = self._tags(columns.keys) if self._is_tagged else columns.keys
        if len(tags) == 1:
            partition, topology = _hash128(self._prefix + tags[0]) >> self._shift & self._last, self._topology
            replicas = topology.groups[topology.group_of[partition]]
            return [Located(replicas, columns, [self._heads[partition] + columns.keys[0]])]
        prefix, shift, heads, last = self._prefix, self._shift, self._heads, self._last
        partitions = [_hash128(prefix + tag) >> shift & last for tag in tags]
        engine_keys = [heads[partition] + key for partition, key in zip(partitions, columns.keys, strict=True)]
        groups = self._topology.groups
        if len(groups) == 1:
            return [Located(groups[0], columns, engine_keys)]
        group_of = self._topology.group_of
        chosen: dict[int, list[int]] = {}
        for index, partition in enumerate(partitions):
            chosen.setdefault(group_of[partition], []).append(index)
        if len(chosen) == 1:
            return [Located(groups[next(iter(chosen))], columns, engine_keys)]
        return [
            Located(groups[group], columns.select(indices), [engine_keys[i] for i in indices])
            for group, indices in chosen.items()
        ]
