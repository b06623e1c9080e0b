"""Merkle trees over the keys of one partition, with three levels: the root, buckets and keys.

Identical replicas have equal roots. If the roots differ, the buckets narrow down the keys to compare, so two nodes can
find one changed key among millions by exchanging a few kilobytes. A bucket is the sum of its keys' fingerprints modulo
2^64. The sum does not depend on the order of the keys, and equal fingerprints do not cancel out as they would with XOR.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable
from itertools import repeat

import mmh3

BUCKETS = 1024
_MASK = (1 << 64) - 1
_BUCKET_SEED = 1
_hash128, _hash32 = mmh3.mmh3_x64_128_uintdigest, mmh3.mmh3_32_uintdigest


def fingerprint(key: bytes, record: bytes) -> int:
    """Return a 64-bit hash of ``key`` and its ``record``."""
    return _hash128(key + record) & _MASK


def bucket_of(key: bytes) -> int:
    """Return the bucket of ``key``, which does not depend on its record."""
    return _hash32(key, _BUCKET_SEED) % BUCKETS


class Tree:
    """The Merkle tree of one replica of a partition.

    Attributes:
        keys: The number of keys in the tree.
        overwrites: The number of records that were replaced since the owner of the tree reset this counter.
        expanded: The buckets, or None while the tree is compressed.
    """

    __slots__ = ("_compressed", "expanded", "keys", "overwrites")

    def __init__(self, sums: array[int] | None = None, keys: int = 0) -> None:
        self.expanded: array[int] | None = sums or array("Q", bytes(8 * BUCKETS))
        # The root and the compressed buckets, while ``expanded`` is None.
        self._compressed = 0, b""
        self.keys, self.overwrites = keys, 0

    @property
    def sums(self) -> array[int]:
        """The buckets. Reading them expands a compressed tree."""
        if self.expanded is None:
            self.expanded, self._compressed = array("Q", zlib.decompress(self._compressed[1])), (0, b"")
        return self.expanded

    def compress(self) -> None:
        """Shrink a tree with few keys from 8 KiB to about 12 bytes per key. :meth:`root` does not expand it again."""
        if self.keys < BUCKETS // 2 and self.expanded is not None:
            self._compressed = self.root(), zlib.compress(self.expanded.tobytes(), 1)
            self.expanded = None

    def add(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Add pairs of key and record. A key must not be added twice."""
        records = dict(pairs)
        replace_records(repeat(self), records, repeat(None), records.values())

    def add_tree(self, other: Tree) -> None:
        """Add the keys of another tree. A key must not be in both."""
        self.sums[:] = array("Q", [(own + added) & _MASK for own, added in zip(self.sums, other.sums, strict=True)])
        self.keys += other.keys

    def root(self) -> int:
        """Return a 64-bit hash of all buckets."""
        return self._compressed[0] if self.expanded is None else _hash128(self.expanded.tobytes()) & _MASK

    def differing(self, peer_sums: array[int]) -> list[int]:
        """Return the buckets that differ from those of another replica."""
        if self.sums == peer_sums:
            return []
        return [
            bucket for bucket, (local, other) in enumerate(zip(self.sums, peer_sums, strict=True)) if local != other
        ]


def replace_records(
    trees: Iterable[Tree | None], keys: Iterable[bytes], old: Iterable[bytes | None], new: Iterable[bytes | None]
) -> None:
    """Replace each key's old record, which must be in its tree, with the new one. None means no tree or record."""
    # Every write passes through this loop, so it calls no Python function.
    for tree, key, before, after in zip(trees, keys, old, new, strict=False):
        if tree is None:
            continue
        sums, bucket = tree.expanded or tree.sums, _hash32(key, _BUCKET_SEED) % BUCKETS
        if before is not None and after is not None:
            sums[bucket] = (sums[bucket] + _hash128(key + after) - _hash128(key + before)) & _MASK
            tree.overwrites += 1
        elif after is not None:
            sums[bucket] = (sums[bucket] + _hash128(key + after)) & _MASK
            tree.keys += 1
        elif before is not None:
            sums[bucket] = (sums[bucket] - _hash128(key + before)) & _MASK
            tree.keys -= 1
