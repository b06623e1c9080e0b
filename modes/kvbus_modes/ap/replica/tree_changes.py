"""Tracking of the changes to the local replica, which keeps its Merkle trees up to date.

A write is hashed at once, so the trees follow any number of writes in constant memory and without reading the engine.
The exception is a hot partition, whose overwrites in one round of anti-entropy exceed half its keys. Its tree is
discarded, because one scan hashes fewer records than those overwrites do.

Invariant: a tree is built by a scan, and holds the stored record of each key that the scan has passed (the keys below
``reached``).
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import itemgetter

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus.ports.engine import Pairs
from kvbus.ports.mode import PRUNABLE_ACTORS
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.versions.pruning import keys_to_prune, may_be_prunable

_MIN_HOT_OVERWRITES = 256
"""A partition with no more overwrites than this in one round is not hot, however few keys it has."""
_MAX_LISTED_KEYS = 4096
"""The most changed keys listed for a moving partition. If more are written, its replicas are compared instead."""
_MAX_PRUNABLE = 1 << 16
"""The most keys that wait for pruning. Another key is noted again when it is written or its tree is built again."""
_prefix_of = itemgetter(slice(ENGINE_HEAD_BYTES))


class TrackedTree:
    """The Merkle tree of one partition, whose scan started at ``started_at`` and has advanced to ``reached``."""

    __slots__ = ("end", "reached", "started_at", "tree")

    def __init__(self, prefix: bytes, started_at: float) -> None:
        self.started_at = started_at
        self.reached, self.end = prefix, prefix + AFTER_ALL
        self.tree = Tree()

    @property
    def is_complete(self) -> bool:
        """Whether the scan has finished."""
        return self.reached == self.end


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
        # The keys whose vector clocks had ``prunable_actors`` removable entries when a tree hashed them. Clock pruning
        # removes keys from here.
        self.prunable: dict[bytes, None] = {}
        self.prunable_actors = PRUNABLE_ACTORS

    def watch(self, prefix: bytes) -> set[bytes]:
        """Return a set that collects the keys written in this partition, while ``prefix`` is in ``watched``."""
        keys = self.watched[prefix] = set[bytes]()
        return keys

    def record(self, keys: Sequence[bytes], old: Sequence[bytes | None], new: Sequence[bytes] | None) -> None:
        """Note that the records ``old`` from before a batch were replaced with ``new``, or purged if it is None."""
        if len(keys) > 1 and new and len(set(keys)) < len(keys):
            old, latest = list(dict(zip(keys, old, strict=True)).values()), dict(zip(keys, new, strict=True))
            keys, new = list(latest), list(latest.values())
        if (self.watched or self.change_lists) and new:
            self._list(keys)
        if self.cursors:
            for prefix in self.cursors.keys() & map(_prefix_of, keys):
                del self.cursors[prefix]
        self.written.update(prefixes := [*map(_prefix_of, keys)])
        if not self.tracked_trees:
            return
        if new and may_be_prunable(new, self.prunable_actors):
            self.note_prunable(keys_to_prune(zip(keys, new, strict=True), self.prunable_actors))
        trees = map(self.tracked_trees.get, prefixes)
        for tracked, key, before, after in zip(trees, keys, old, new or repeat(None), strict=False):
            if tracked is not None and key < tracked.reached:
                tree = tracked.tree
                tree.replace(key, before, after)
                if tree.overwrites > _MIN_HOT_OVERWRITES and tree.overwrites > tree.keys // 2 and tracked.is_complete:
                    self.discard_tree(_prefix_of(key))

    def record_load(self, prefix: bytes, loaded: Tree, hidden: Pairs) -> None:
        """Note that a partition has gained the records of the tree ``loaded``, except for the ``hidden`` ones."""
        assert not self.lists_keys(prefix), "the keys of a load are not listed"
        self.written.add(prefix)
        self.cursors.pop(prefix, None)
        if (tracked := self.tracked_trees.get(prefix)) is not None and tracked.is_complete:
            tracked.tree.add_tree(loaded)
            for key, record in hidden:
                tracked.tree.replace(key, record, None)
        else:
            self.discard_tree(prefix)

    def lists_keys(self, prefix: bytes) -> bool:
        """Return whether a handoff or a move needs each key that is written in a partition."""
        return prefix in self.watched or prefix in self.change_lists

    def _list(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if (watched := self.watched.get(_prefix_of(key))) is not None:
                watched.add(key)
            if (change_list := self.change_lists.get(_prefix_of(key))) is not None:
                change_list[1].add(key)
                if len(change_list[1]) > _MAX_LISTED_KEYS:
                    del self.change_lists[_prefix_of(key)]

    def note_prunable(self, keys: Iterable[bytes]) -> None:
        """Queue ``keys`` for clock pruning, unless the queue is full."""
        if len(self.prunable) < _MAX_PRUNABLE:
            self.prunable.update(dict.fromkeys(keys))

    def discard_tree(self, prefix: bytes) -> None:
        """Discard a partition's tree. It is built again when it is next needed."""
        self.tracked_trees.pop(prefix, None)

    def discard_all_trees(self) -> None:
        self.tracked_trees.clear()
        self.cursors.clear()
