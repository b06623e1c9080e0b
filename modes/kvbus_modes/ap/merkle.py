"""Merkle trees over the keys of one partition, with three levels: the root, buckets and keys.

Identical replicas have equal roots. If the roots differ, the buckets narrow down the keys to compare, so two nodes can
find one changed key among millions by exchanging a few kilobytes. A bucket is the sum of its keys' fingerprints modulo
2^64. The sum does not depend on the order of the keys, and equal fingerprints do not cancel out as they would with XOR.
"""

from __future__ import annotations

import zlib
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

    __slots__ = ("_sums", "keys")

    def __init__(self) -> None:
        # The buckets, or the root and the compressed buckets.
        self._sums: array[int] | tuple[int, bytes] = array("Q", bytes(8 * BUCKETS))
        self.keys = 0

    @property
    def sums(self) -> array[int]:
        """The buckets. Reading them expands a compressed tree."""
        if isinstance(self._sums, tuple):
            self._sums = array("Q", zlib.decompress(self._sums[1]))
        return self._sums

    def compress(self) -> None:
        """Shrink a tree with few keys from 8 KiB to about 12 bytes per key. :meth:`root` does not expand it again."""
        if self.keys < BUCKETS // 2 and not isinstance(self._sums, tuple):
            self._sums = self.root(), zlib.compress(self._sums.tobytes(), 1)

    def add(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Add pairs of key and record. A key must not be added twice."""
        sums = self.sums
        for key, record in pairs:
            bucket = bucket_of(key)
            sums[bucket] = (sums[bucket] + fingerprint(key, record)) & _MASK
            self.keys += 1

    def replace(self, key: bytes, old: bytes | int | None, new: bytes | None) -> None:
        """Replace the record ``old`` of ``key``, which must be in the tree, with ``new``.

        None means no record. The caller may pass the :func:`fingerprint` of the old record instead of the record.
        """
        if old == new:
            return
        added = 0 if new is None else fingerprint(key, new)
        removed = fingerprint(key, old) if isinstance(old, bytes) else old or 0
        bucket = bucket_of(key)
        self.sums[bucket] = (self.sums[bucket] + added - removed) & _MASK
        self.keys += (new is not None) - (old is not None)

    def root(self) -> int:
        """Return a 64-bit hash of all buckets."""
        if isinstance(self._sums, tuple):
            return self._sums[0]
        return mmh3.mmh3_x64_128_uintdigest(self._sums.tobytes()) & _MASK

    def differing(self, peer_sums: array[int]) -> list[int]:
        """Return the buckets that differ from those of another replica."""
        if self.sums == peer_sums:
            return []
        return [
            bucket for bucket, (local, other) in enumerate(zip(self.sums, peer_sums, strict=True)) if local != other
        ]
