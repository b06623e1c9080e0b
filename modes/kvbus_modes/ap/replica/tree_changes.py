"""Tracking of the writes that have not been applied to the Merkle trees yet.

A write only saves the record that it replaces, which is called the *noted* record. Hashing is deferred until the next
comparison, so a frequently written key is hashed once. When memory runs short, large noted records are replaced by
their fingerprints.

Invariant: a tree is built by a scan, and includes the hash of one record for each key that the scan has passed (the
keys below ``reached``). The hashed record is the key's noted record if there is one, and otherwise the stored record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from operator import itemgetter

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus_modes.ap.merkle import Tree, fingerprint

_NOTE_BYTES = 200
"""The memory overhead of a noted record."""
_MOST_NOTED_BYTES = 16 << 20
"""The memory limit for noted records. Above it, trees are discarded and later built again."""
_MOST_LISTED_KEYS = 4096
"""The most changed keys listed for a moving partition. If more are written, its replicas are compared instead."""
_head_of = itemgetter(slice(ENGINE_HEAD_BYTES))


class TrackedTree:
    """The Merkle tree of one partition, whose scan started at ``begun_at`` and has advanced to the key ``reached``."""

    __slots__ = ("begun_at", "end", "reached", "tree")

    def __init__(self, head: bytes, begun_at: float) -> None:
        self.begun_at = begun_at
        self.reached, self.end = head, head + AFTER_ALL
        self.tree = Tree()


class ChangeTracker:
    """The changes to the local replica. Partitions are identified by the prefix (``head``) of their engine keys."""

    def __init__(self) -> None:
        # The partitions that have been written since they were last checked.
        self.written: set[bytes] = set()
        # The partitions that have a Merkle tree, oldest first.
        self.followed: dict[bytes, TrackedTree] = {}
        self.watched: dict[bytes, set[bytes]] = {}
        # Maps each partition that another node is copying to a unique list ID and the keys written since the list
        # began.
        self.listed: dict[bytes, tuple[bytes, set[bytes]]] = {}
        # Maps a partition to its suspended scan and the key at which the scan resumes. A write to the partition
        # discards the scan.
        self.cursors: dict[bytes, tuple[bytes, Iterator[tuple[bytes, bytes]]]] = {}
        self.noted: dict[bytes, bytes | int | None] = {}
        # An upper bound on the memory that ``noted`` uses, because a key is counted each time that it is written.
        self._noted_bytes = 0

    def watch(self, head: bytes) -> set[bytes]:
        """Return a set that collects the keys written in this partition, until ``head`` is removed from ``watched``."""
        found = self.watched[head] = set[bytes]()
        return found

    def note(self, keys: Sequence[bytes], present: Sequence[bytes | None]) -> None:
        """Note the records ``present`` at ``keys``, which are about to be replaced."""
        self._change(keys)
        if self.watched:
            for key in keys:
                self.watched.get(_head_of(key), set()).add(key)
        if self.listed:
            self._list(keys)
        if self.followed:
            deque(map(self.noted.setdefault, keys, present), 0)
            self._noted_bytes += sum(map(len, filter(None, present))) + _NOTE_BYTES * len(keys)
            if self._noted_bytes > _MOST_NOTED_BYTES:
                self._make_room()

    def _list(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if (found := self.listed.get(_head_of(key))) is not None:
                found[1].add(key)
                if len(found[1]) > _MOST_LISTED_KEYS:
                    del self.listed[_head_of(key)]

    def remove(self, records: Mapping[bytes, bytes]) -> None:
        """Remove purged ``records`` from the Merkle trees immediately, because no later scan would find their keys."""
        self._change(records)
        for key, record in records.items():
            counted = self.noted.pop(key, record)
            if self._is_counted(key):
                self.followed[_head_of(key)].tree.replace(key, counted, None)

    def _change(self, keys: Iterable[bytes]) -> None:
        heads = set(map(_head_of, keys))
        self.written |= heads
        if self.cursors:
            self.cursors = {head: cursor for head, cursor in self.cursors.items() if head not in heads}

    def drop(self, keys: Iterable[bytes]) -> None:
        """Discard the noted records of keys that a tree's scan has just reached. The scan hashes the stored records."""
        if self.noted:
            deque(map(self.noted.pop, keys, repeat(None)), 0)

    def take(self, keys: Sequence[bytes]) -> dict[bytes, bytes | int | None]:
        """Remove the noted records of ``keys``, and return those that a tree includes."""
        taken = {key: self.noted.pop(key) for key in keys}
        if not self.noted:
            self._noted_bytes = 0
        return {key: record for key, record in taken.items() if self._is_counted(key)}

    def forget(self, head: bytes) -> None:
        """Discard a partition's tree. It is built again when it is next needed."""
        self.followed.pop(head, None)

    def forget_all(self) -> None:
        """Discard all trees."""
        self.followed.clear()
        self.noted.clear()
        self.cursors.clear()
        self._noted_bytes = 0

    def _is_counted(self, key: bytes) -> bool:
        partition = self.followed.get(_head_of(key))
        return partition is not None and key < partition.reached

    def _make_room(self) -> None:
        """Free memory in up to three stages, until enough is free.

        First discard the noted records that no tree needs and hash the large ones. Then discard the complete trees, and
        finally the unfinished trees.
        """
        being_read = {head: each for head, each in self.followed.items() if each.reached < each.end}
        for kept in (self.followed, being_read, {}):
            self.followed = kept
            self.noted = {
                key: fingerprint(key, record) if isinstance(record, bytes) and len(record) > _NOTE_BYTES else record
                for key, record in self.noted.items()
                if self._is_counted(key)
            }
            records = [record for record in self.noted.values() if isinstance(record, bytes)]
            self._noted_bytes = sum(map(len, records)) + _NOTE_BYTES * len(self.noted)
            if self._noted_bytes <= _MOST_NOTED_BYTES // 2:
                return
