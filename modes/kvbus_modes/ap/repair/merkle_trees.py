"""The Merkle trees of this node's partitions. Each is built by one time-sliced scan and then updated incrementally.

A tree can silently diverge from the data, for example if a table becomes corrupt. Old trees therefore expire and are
built again.

A partition of a keyspace is identified by the ``prefix`` of its keys in the storage engine.
"""

from collections.abc import Container, Generator, Iterator, Sequence
from contextlib import suppress

from kvbus.core.keyspace import space_of_key
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Pairs
from kvbus.ports.mode import PRUNABLE_ACTORS
from kvbus.store.engine_ranges import take_slice
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.replica.tree_changes import TrackedTree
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


class MerkleTrees:
    """Builds Merkle trees and scans the local replica for anti-entropy.

    The generators yield None to end a time slice. A key is noted for pruning once ``prunable_actors`` entries of its
    vector clock can be removed.
    """

    def __init__(self, replica: Replica, prunable_actors: int = PRUNABLE_ACTORS) -> None:
        self._replica = replica
        self._changes = replica.changes
        self._changes.prunable_actors = prunable_actors
        self.prunable = self._changes.prunable
        # The number of records read in the current time slice.
        self._read_since = 0
        # The clock by which trees age. It runs only while the node does.
        self.uptime_seconds = 0.0
        self._expired_at: float | None = None
        self._rebuild_budget_keys = 0.0
        self._checks = 0

    def expire_old(self, now: float) -> None:
        """Begin a round of anti-entropy. Discard expired trees, oldest first and at a limited rate."""
        elapsed, self._expired_at = 0.0 if self._expired_at is None else now - self._expired_at, now
        self.uptime_seconds += elapsed
        self._rebuild_budget_keys = min(self._rebuild_budget_keys, 0.0) + elapsed * _REBUILT_KEYS_PER_SECOND
        # An abandoned cursor would keep tables from being deleted.
        self._changes.cursors.clear()
        tracked_trees = self._changes.tracked_trees
        for tracked in tracked_trees.values():
            tracked.tree.overwrites = 0
        while tracked_trees and self._rebuild_budget_keys > 0:
            prefix, oldest = next(iter(tracked_trees.items()))
            if self.uptime_seconds - oldest.started_at < MAX_AGE_SECONDS:
                return
            self._rebuild_budget_keys -= oldest.tree.keys
            self._changes.discard_tree(prefix)

    def roots(self, prefixes: Sequence[bytes]) -> Generator[None, bytes, list[int]]:
        """Return the partitions' roots, with ``CORRUPT_ROOT`` for a replica that cannot be read."""
        trees: dict[bytes, Tree | None] = {}
        for prefix in prefixes:
            try:
                trees[prefix] = yield from self.tree(prefix)
            except CorruptionError:
                trees[prefix] = None
        for tree in filter(None, trees.values()):
            self.save_memory(tree)
        return [CORRUPT_ROOT if tree is None else tree.root() for tree in trees.values()]

    def tree(self, prefix: bytes) -> Generator[None, bytes, Tree]:
        """Return the tree of the partition whose keys begin with ``prefix``. It is exact until the next write.

        Raises:
            CorruptionError: Part of the replica is corrupt.
        """
        changes = self._changes
        changes.written.discard(prefix)
        while True:
            if (tracked := changes.tracked_trees.get(prefix)) is None:
                tracked = changes.tracked_trees[prefix] = TrackedTree(prefix, self.uptime_seconds)
            if tracked.is_complete:
                self.save_memory(tracked.tree)
                return tracked.tree
            # The pause precedes the read, so that a hot partition cannot lose its tree before it is returned.
            if self._should_yield():
                yield None
                continue
            pairs, has_more = self._replica.slice(tracked.reached, _SLICE_KEYS)
            tracked.tree.add(pairs)
            tracked.reached = pairs[-1][0] + b"\0" if has_more else tracked.end
            changes.note_prunable(keys_to_prune(pairs, changes.prunable_actors))
            self._read_since += _work_of(pairs, has_more)

    def save_memory(self, tree: Tree) -> None:
        """Compress ``tree`` if the node has many trees."""
        if len(self._changes.tracked_trees) > _EXPANDED_TREES:
            tree.compress()

    def slices(self, start: bytes, end: bytes, since_ms: int) -> Iterator[tuple[Pairs, bytes | None, bool]]:
        """Read the records of a range in one partition that were written since ``since_ms``, or all if that is 0.

        Yield each slice, the key at which the next slice begins, and whether the caller should end its time slice.

        Raises:
            CorruptionError: Part of the replica is corrupt.
        """
        # A comparison may ignore later writes, so they do not restart its scan.
        records = None if since_ms else self._replica.scan(start, end)
        resume: bytes | None = start
        while resume:
            if records is None:
                pairs, resume = self._replica.time_index.read_written(resume, end, since_ms)
            else:
                pairs, has_more = take_slice(records, _SLICE_KEYS)
                resume = pairs[-1][0] + b"\0" if has_more else None
            self._read_since += _work_of(pairs, resume is not None)
            yield pairs, resume, self._should_yield()

    def _should_yield(self) -> bool:
        if self._read_since < _SLICE_KEYS:
            return False
        self._read_since = 0
        return True

    def check_invariants(self, spaces: Container[int]) -> None:
        """Compare the trees of the keyspaces ``spaces`` with a scan. Each call after the first checks one tree."""
        if self._replica.has_unreported_rollback:
            return
        trees = [each for each in self._changes.tracked_trees.items() if space_of_key(each[0]) in spaces]
        for prefix, tracked in [trees[self._checks % len(trees)]] if self._checks and trees else trees:
            with suppress(CorruptionError):
                scanned = Tree()
                scanned.add(self._replica.iterate(prefix, tracked.reached))
                assert (tracked.tree.root(), tracked.tree.keys) == (scanned.root(), scanned.keys), (
                    "a Merkle tree is stale"
                )
        self._checks += 1


def _work_of(pairs: Pairs, is_full: bool) -> int:
    """Return the cost of a slice in records. A full slice costs the same whatever the size of its records."""
    return (_SLICE_KEYS if is_full else len(pairs)) + _SCAN_WORK
