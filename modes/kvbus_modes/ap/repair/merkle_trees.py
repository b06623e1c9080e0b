"""The Merkle trees of this node's partitions. Each is built by one time-sliced scan and then updated incrementally.

A tree can silently diverge from the data, for example if a table becomes corrupt. Old trees therefore expire and are
built again.

A partition of a keyspace is identified by the ``prefix`` of its keys in the storage engine.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import islice
from math import inf

from kvbus.core.keyspace import ENGINE_HEAD_BYTES
from kvbus.errors import CorruptionError
from kvbus.ports.mode import PRUNABLE_ACTORS
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.replica.tree_changes import TrackedTree
from kvbus_modes.ap.versions.expiry import earliest_dead_since
from kvbus_modes.ap.versions.pruning import keys_to_prune

CORRUPT_ROOT = (1 << 64) - 1
"""The placeholder for the root of a replica that cannot be read."""
MAX_AGE_SECONDS = 6 * 3600.0
"""The age at which a tree expires."""
_SLICE_KEYS = 256
"""The number of records read in one time slice, which takes about a millisecond."""
_SCAN_WORK = 8
"""The cost of starting a scan, expressed as the number of records that could be read in that time."""
_REBUILT_KEYS_PER_SECOND = 4000
"""The rate at which expired trees are built again, in keys per second. This takes about 1% of a core."""
_EXPANDED_TREES = 1024
"""With more trees than this, at 8 KiB each, those with few keys are compressed.

No tree is evicted, because each round of anti-entropy needs all of them.
"""
_MAX_PRUNABLE = 1 << 16
"""The most keys that wait for pruning. Another key is noted again when it is written or its tree is built again."""


class MerkleTrees:
    """Builds Merkle trees and scans the local replica for anti-entropy and tombstone garbage collection.

    The generators yield None to end a time slice. A key is noted for pruning once ``prunable_actors`` entries of its
    vector clock can be removed.
    """

    def __init__(self, replica: Replica, prunable_actors: int = PRUNABLE_ACTORS) -> None:
        self._replica = replica
        self._changes = replica.changes
        # Maps each partition to a lower bound on the deletion and expiry times (Unix ms) of the records read so far.
        self.earliest_expiry: dict[bytes, float] = {}
        # The values that replace those of ``earliest_expiry`` when the scans of :meth:`slices_with_expiry` finish.
        self._recomputed: dict[bytes, float] = {}
        # The keys that had long vector clocks when they were read. Clock pruning removes keys from here.
        self.prunable: dict[bytes, None] = {}
        self._prunable_actors = prunable_actors
        # The number of records read in the current time slice.
        self._read_since = 0
        self._now = 0.0
        self._rebuild_budget_keys = 0.0

    def expire_old(self, now: float) -> None:
        """Discard expired trees, oldest first and at a limited rate."""
        self._rebuild_budget_keys = min(self._rebuild_budget_keys, 0.0) + (now - self._now) * _REBUILT_KEYS_PER_SECOND
        self._now = now
        # An abandoned cursor would keep tables from being deleted.
        self._changes.cursors.clear()
        tracked_trees = self._changes.tracked_trees
        while tracked_trees and self._rebuild_budget_keys > 0:
            prefix, oldest = next(iter(tracked_trees.items()))
            if now - oldest.started_at < MAX_AGE_SECONDS:
                return
            self._rebuild_budget_keys -= oldest.tree.keys
            self._changes.discard_tree(prefix)

    def roots(self, prefixes: Sequence[bytes]) -> Generator[None, bytes, list[int]]:
        """Return the partitions' roots, with ``CORRUPT_ROOT`` for a replica that cannot be read."""
        trees: dict[bytes, Tree | None] = {}
        # Visit each partition twice. The second pass is quick, because it only applies the writes made during the first
        # pass. All roots therefore describe nearly the same moment.
        for prefix in (*prefixes, *prefixes):
            try:
                trees[prefix] = yield from self.tree(prefix)
            except CorruptionError:
                trees[prefix] = None
        return [CORRUPT_ROOT if tree is None else tree.root() for tree in trees.values()]

    def tree(self, prefix: bytes) -> Generator[None, bytes, Tree]:
        """Return the tree of the partition whose keys begin with ``prefix``. It includes all writes before the call.

        Raises:
            CorruptionError: Part of the replica is corrupt.
        """
        changes = self._changes
        changes.written.discard(prefix)
        partition = changes.tracked_trees.get(prefix) or self._begin(prefix)
        while partition.reached < partition.end:
            pairs, has_more = self._replica.slice(partition.reached, _SLICE_KEYS)
            changes.discard_replaced(key for key, _ in pairs)
            partition.tree.add(pairs)
            partition.reached = pairs[-1][0] + b"\0" if has_more else partition.end
            self._note_expiries(prefix, pairs)
            self._note_prunable(pairs)
            if self._should_yield(_work_of(pairs, has_more)):
                yield None
        remaining = len(changes.replaced)
        while remaining > 0 and changes.replaced:
            remaining -= self._catch_up()
            yield None
        if len(changes.tracked_trees) > _EXPANDED_TREES:
            partition.tree.compress()
        return partition.tree

    def read(
        self, prefix: bytes, callback: Callable[[list[tuple[bytes, bytes]]], object]
    ) -> Generator[None, bytes, None]:
        """Pass the partition's records to ``callback``, one slice at a time.

        Raises:
            CorruptionError: Part of the replica is corrupt.
        """
        for pairs, is_time_up in self._slices(prefix):
            callback(pairs)
            if is_time_up:
                yield None

    def slices_with_expiry(self, prefix: bytes) -> Iterator[tuple[list[tuple[bytes, bytes]], bool]]:
        """Yield the partition's records in slices, each with whether the caller should end its time slice.

        A scan that reaches the end recomputes the partition's ``earliest_expiry``, whose old value may belong to a
        record that has since been removed. Only one such scan may run at a time.

        Raises:
            CorruptionError: Part of the replica is corrupt.
        """
        self._recomputed = {prefix: inf}
        for pairs, is_time_up in self._slices(prefix):
            self._note_expiries(prefix, pairs)
            yield pairs, is_time_up
        self.earliest_expiry[prefix] = self._recomputed.pop(prefix)

    def _slices(self, prefix: bytes) -> Iterator[tuple[list[tuple[bytes, bytes]], bool]]:
        start = prefix
        while True:
            pairs, has_more = self._replica.slice(start, _SLICE_KEYS)
            yield pairs, self._should_yield(_work_of(pairs, has_more))
            if not has_more:
                return
            start = pairs[-1][0] + b"\0"

    def _begin(self, prefix: bytes) -> TrackedTree:
        partition = self._changes.tracked_trees[prefix] = TrackedTree(prefix, self._now)
        return partition

    def _catch_up(self) -> int:
        """Apply one slice of pending changes to the trees, and return their number."""
        keys = list(islice(self._changes.replaced, _SLICE_KEYS))
        records = dict(zip(keys, self._replica.current_slice(keys), strict=False))
        changed: list[tuple[bytes, bytes]] = []
        for key, old in self._changes.pop_replaced(list(records)).items():
            prefix, new = key[:ENGINE_HEAD_BYTES], records[key]
            self._changes.tracked_trees[prefix].tree.replace(key, old, new)
            if new is not None:
                self._note_expiries(prefix, [(key, new)])
                changed.append((key, new))
        self._note_prunable(changed)
        return len(records)

    def _note_expiries(self, prefix: bytes, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        earliest = earliest_dead_since(pairs)
        self.earliest_expiry[prefix] = min(earliest, self.earliest_expiry.get(prefix, inf))
        if prefix in self._recomputed:
            self._recomputed[prefix] = min(earliest, self._recomputed[prefix])

    def _note_prunable(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        if len(self.prunable) < _MAX_PRUNABLE:
            self.prunable.update(dict.fromkeys(keys_to_prune(pairs, self._prunable_actors)))

    def _should_yield(self, count: int) -> bool:
        self._read_since += count
        if self._read_since < _SLICE_KEYS:
            return False
        self._read_since = 0
        return True


def _work_of(pairs: Sequence[tuple[bytes, bytes]], is_full: bool) -> int:
    """Return the cost of a slice in records. A full slice costs the same whatever the size of its records."""
    return (_SLICE_KEYS if is_full else len(pairs)) + _SCAN_WORK
