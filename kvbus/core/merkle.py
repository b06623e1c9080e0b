"""Merkle trees over the keys of one partition, with three levels: the root, buckets and keys.

Identical replicas have equal roots. If the roots differ, the buckets narrow down the keys to compare, so two nodes can
find one changed key among millions by exchanging a few kilobytes. A bucket is the sum of its keys' fingerprints modulo
2^64. The sum does not depend on the order of the keys, and equal fingerprints do not cancel out as they would with XOR.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable

import mmh3

BUCKETS = 1024
_MASK = (1 << 64) - 1
_BUCKET_SEED = 1


def fingerprint(key: bytes, record: bytes) -> int:
    """Return a 64-bit hash of ``key`` and its ``record``."""
    return mmh3.mmh3_x64_128_uintdigest(key + record) & _MASK


def bucket_of(key: bytes) -> int:
    """Return the bucket of ``key``, which does not depend on its record."""
    return mmh3.hash(key, _BUCKET_SEED, False) % BUCKETS


class Tree:
    """The Merkle tree of one replica of a partition. ``keys`` is the number of keys in it."""

    __slots__ = ("keys", "sums")

    def __init__(self) -> None:
        self.sums = array("Q", bytes(8 * BUCKETS))
        self.keys = 0

    def add(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Add pairs of key and record. A key must not be added twice."""
        sums = self.sums
        for key, record in pairs:
            bucket = bucket_of(key)
            sums[bucket] = (sums[bucket] + fingerprint(key, record)) & _MASK
            self.keys += 1

    def replace(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Replace the record ``old`` of ``key``, which must be in the tree, with ``new``. None means no record."""
        if old == new:
            return
        added = 0 if new is None else fingerprint(key, new)
        removed = 0 if old is None else fingerprint(key, old)
        bucket = bucket_of(key)
        self.sums[bucket] = (self.sums[bucket] + added - removed) & _MASK
        self.keys += (new is not None) - (old is not None)

    def root(self) -> int:
        """Return a 64-bit hash of all buckets."""
        return mmh3.mmh3_x64_128_uintdigest(self.sums.tobytes()) & _MASK

    def differing(self, theirs: array[int]) -> list[int]:
        """Return the buckets that differ from those of another replica."""
        if self.sums == theirs:
            return []
        return [bucket for bucket, (mine, other) in enumerate(zip(self.sums, theirs, strict=True)) if mine != other]
