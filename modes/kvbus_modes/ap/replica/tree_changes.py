"""Tracking of the writes that have not been applied to the Merkle trees yet.

A write only saves the record that it replaces. Hashing is deferred until the next
comparison, so a frequently written key is hashed once. When memory runs short, large replaced records are replaced by
their fingerprints.

Invariant: a tree is built by a scan, and includes the hash of one record for each key that the scan has passed (the
keys below ``reached``). The hashed record is the key's replaced record if there is one, or else the stored record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from operator import itemgetter

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus_modes.ap.merkle import Tree, fingerprint

_RECORD_OVERHEAD_BYTES = 200
"""The memory overhead of a replaced record."""
_MAX_REPLACED_BYTES = 16 << 20
"""The memory limit for replaced records. Above it, trees are discarded and later built again."""
_MAX_LISTED_KEYS = 4096
"""The most changed keys listed for a moving partition. If more are written, its replicas are compared instead."""
_prefix_of = itemgetter(slice(ENGINE_HEAD_BYTES))


class TrackedTree:
    """The Merkle tree of one partition, whose scan started at ``started_at`` and has advanced to ``reached``."""

    __slots__ = ("end", "reached", "started_at", "tree")

    def __init__(self, prefix: bytes, started_at: float) -> None:
        self.started_at = started_at
        self.reached, self.end = prefix, prefix + AFTER_ALL
        self.tree = Tree()


class ChangeTracker:
    """The changes to the local replica. Partitions are identified by the prefix of their engine keys."""

    def __init__(self) -> None:
        # The partitions that have been written since they were last checked.
        self.written: set[bytes] = set()
        # The partitions that have a Merkle tree, oldest first.
        self.tracked_trees: dict[bytes, TrackedTree] = {}
        self.watched: dict[bytes, set[bytes]] = {}
        # Maps each partition that another node is copying to a unique list ID and the keys written since the list
        # began.
        self.change_lists: dict[bytes, tuple[bytes, set[bytes]]] = {}
        # Maps a partition to its suspended scan and the key at which the scan resumes. A write to the partition
        # discards the scan.
        self.cursors: dict[bytes, tuple[bytes, Iterator[tuple[bytes, bytes]]]] = {}
        self.replaced: dict[bytes, bytes | int | None] = {}
        # An upper bound on the memory that ``replaced`` uses, because a key is counted each time that it is written.
        self._replaced_bytes = 0

    def watch(self, prefix: bytes) -> set[bytes]:
        """Return a set that collects the keys written in this partition, while ``prefix`` is in ``watched``."""
        keys = self.watched[prefix] = set[bytes]()
        return keys

    def record_writes(self, keys: Sequence[bytes], present: Sequence[bytes | None]) -> None:
        """Save the records ``present`` at ``keys``, which are about to be replaced."""
        self._change(keys)
        if self.watched:
            for key in keys:
                self.watched.get(_prefix_of(key), set()).add(key)
        if self.change_lists:
            self._list(keys)
        if self.tracked_trees:
            deque(map(self.replaced.setdefault, keys, present), 0)
            self._replaced_bytes += sum(map(len, filter(None, present))) + _RECORD_OVERHEAD_BYTES * len(keys)
            if self._replaced_bytes > _MAX_REPLACED_BYTES:
                self._free_memory()

    def _list(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if (change_list := self.change_lists.get(_prefix_of(key))) is not None:
                change_list[1].add(key)
                if len(change_list[1]) > _MAX_LISTED_KEYS:
                    del self.change_lists[_prefix_of(key)]

    def remove(self, records: Mapping[bytes, bytes]) -> None:
        """Remove purged ``records`` from the Merkle trees immediately, because no later scan would find their keys."""
        self._change(records)
        for key, record in records.items():
            counted = self.replaced.pop(key, record)
            if self._is_counted(key):
                self.tracked_trees[_prefix_of(key)].tree.replace(key, counted, None)

    def _change(self, keys: Iterable[bytes]) -> None:
        self.written.update(map(_prefix_of, keys))
        if self.cursors:
            prefixes = set(map(_prefix_of, keys))
            self.cursors = {prefix: cursor for prefix, cursor in self.cursors.items() if prefix not in prefixes}

    def discard_replaced(self, keys: Iterable[bytes]) -> None:
        """Discard the replaced records of keys that a tree's scan has reached. The scan hashes the stored records."""
        if self.replaced:
            deque(map(self.replaced.pop, keys, repeat(None)), 0)

    def pop_replaced(self, keys: Sequence[bytes]) -> dict[bytes, bytes | int | None]:
        """Remove the replaced records of ``keys``, and return those that a tree includes."""
        popped = {key: self.replaced.pop(key) for key in keys}
        if not self.replaced:
            self._replaced_bytes = 0
        return {key: record for key, record in popped.items() if self._is_counted(key)}

    def discard_tree(self, prefix: bytes) -> None:
        """Discard a partition's tree. It is built again when it is next needed."""
        self.tracked_trees.pop(prefix, None)

    def discard_all_trees(self) -> None:
        """Discard all trees."""
        self.tracked_trees.clear()
        self.replaced.clear()
        self.cursors.clear()
        self._replaced_bytes = 0

    def _is_counted(self, key: bytes) -> bool:
        partition = self.tracked_trees.get(_prefix_of(key))
        return partition is not None and key < partition.reached

    def _free_memory(self) -> None:
        """Free memory in up to three stages, until enough is free.

        First discard the replaced records that no tree needs and hash the large ones. Then discard the complete trees,
        and finally the unfinished trees.
        """
        unfinished = {prefix: each for prefix, each in self.tracked_trees.items() if each.reached < each.end}
        for retained in (self.tracked_trees, unfinished, {}):
            self.tracked_trees = retained
            # Requests wait for this loop over tens of thousands of keys, so it avoids the call of ``_is_counted``.
            reached = {prefix: each.reached for prefix, each in retained.items()}
            self.replaced = {
                key: fingerprint(key, record)
                if isinstance(record, bytes) and len(record) > _RECORD_OVERHEAD_BYTES
                else record
                for key, record in (self.replaced.items() if retained else ())
                if key < reached.get(key[:ENGINE_HEAD_BYTES], b"")
            }
            records = [record for record in self.replaced.values() if isinstance(record, bytes)]
            self._replaced_bytes = sum(map(len, records)) + _RECORD_OVERHEAD_BYTES * len(self.replaced)
            if self._replaced_bytes <= _MAX_REPLACED_BYTES // 2:
                return
