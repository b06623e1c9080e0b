"""The hash trees of this node's partitions: each is read once, in turns, and follows the writes from then on.

A tree may have become wrong behind its back, by a damaged table for instance. So once it is old it is read anew.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from math import inf

from kvbus.core.keyspace import ENGINE_HEAD_BYTES
from kvbus.core.merkle import Tree
from kvbus.errors import CorruptionError
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.replica.tree_changes import FollowedTree
from kvbus_modes.ap.versions.expiry import first_death

DAMAGED = (1 << 64) - 1
"""In place of a root: this copy cannot be read."""
OLD_SECONDS = 6 * 3600.0
"""How old a tree may become."""
_SLICE_KEYS = 256
"""How many records are read in one turn: about a millisecond."""
_FILLING_SLICES = 4
"""How many times as much it is while this node is filling: its own copy answers no reads, but it still coordinates."""
_SCAN_WORK = 8
"""What the beginning of a scan costs, in records."""
_RENEWED_KEYS_A_SECOND = 4000
"""How many keys' trees are made anew because they are old: in a hundredth of a core."""
_MOST_TREES = 1024
"""How many are kept, of 8 KiB each; others are made anew."""


class Trees:
    """What comparisons and collections read of this node's copy; generators yield None where others have their turn."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._changes = replica.changes
        # By partition, when the first record there was or will be dead (ms since 1970), as far as it was read.
        self.first_death: dict[bytes, float] = {}
        # How much was read since others had their turn.
        self._read_since = 0
        self._now = 0.0
        self._renewable = 0.0

    def renew_old(self, now: float) -> None:
        """Let go of trees that are old, the oldest first and not many at a time."""
        self._renewable = min(self._renewable, 0.0) + (now - self._now) * _RENEWED_KEYS_A_SECOND
        self._now = now
        # One that nobody goes on with would keep tables from being removed.
        self._changes.cursors.clear()
        followed = self._changes.followed
        while followed and self._renewable > 0:
            head, oldest = next(iter(followed.items()))
            if now - oldest.begun_at < OLD_SECONDS:
                return
            self._renewable -= oldest.tree.keys
            self._changes.forget(head)

    def roots(self, heads: Sequence[bytes]) -> Generator[None, bytes, list[int]]:
        """Return the partitions' roots, ``DAMAGED`` for a copy that cannot be read."""
        trees: dict[bytes, Tree | None] = {}
        # The second time only what was written during the first one is left to do, so they are as of nearly one moment.
        for head in (*heads, *heads):
            try:
                trees[head] = yield from self.tree(head)
            except CorruptionError:
                trees[head] = None
        return [DAMAGED if tree is None else tree.root() for tree in trees.values()]

    def tree(self, head: bytes) -> Generator[None, bytes, Tree]:
        """Return the tree of the partition whose keys begin with ``head``, as of the call or later.

        Raises:
            CorruptionError: a part of the copy is damaged.
        """
        changes = self._changes
        changes.written.discard(head)
        partition = changes.followed.get(head) or self._begin(head)
        while partition.reached < partition.end:
            pairs = self._replica.slice(partition.reached, _SLICE_KEYS)
            changes.drop(key for key, _ in pairs)
            partition.tree.add(pairs)
            partition.reached = partition.end if len(pairs) < _SLICE_KEYS else pairs[-1][0] + b"\0"
            self._note_deaths(head, pairs)
            if self._is_turn_over(len(pairs) + _SCAN_WORK):
                yield None
        for _ in range(0, len(changes.noted), _SLICE_KEYS):
            if self._is_turn_over(self._catch_up()):
                yield None
        return partition.tree

    def read(self, head: bytes, take: Callable[[list[tuple[bytes, bytes]]], object]) -> Generator[None, bytes, None]:
        """Hand the partition's records to ``take``, a slice a turn.

        Raises:
            CorruptionError: a part of the copy is damaged.
        """
        start = head
        while True:
            pairs = self._replica.slice(start, _SLICE_KEYS)
            take(pairs)
            if self._is_turn_over(len(pairs) + _SCAN_WORK):
                yield None
            if len(pairs) < _SLICE_KEYS:
                return
            start = pairs[-1][0] + b"\0"

    def read_deaths(
        self, head: bytes, take: Callable[[list[tuple[bytes, bytes]]], object]
    ) -> Generator[None, bytes, None]:
        """Do the same, and find out anew when the first record there is dead: earlier ones may have been removed."""
        before, self.first_death[head] = self.first_death.get(head, inf), inf

        def note(pairs: list[tuple[bytes, bytes]]) -> None:
            self._note_deaths(head, pairs)
            take(pairs)

        try:
            yield from self.read(head, note)
        except CorruptionError:
            self.first_death[head] = min(before, self.first_death[head])
            raise

    def _begin(self, head: bytes) -> FollowedTree:
        followed = self._changes.followed
        while len(followed) >= _MOST_TREES:
            self._changes.forget(next(iter(followed)))
        self.first_death.pop(head, None)
        partition = followed[head] = FollowedTree(head, self._now)
        return partition

    def _catch_up(self) -> int:
        """Have trees count what is stored at some of the keys that were written; return how many it was."""
        noted = self._changes.take(_SLICE_KEYS)
        records = self._replica.present(list(noted))
        for (key, old), new in zip(noted.items(), records, strict=True):
            head = key[:ENGINE_HEAD_BYTES]
            # One that was damaged has been forgotten.
            if head in self._changes.followed:
                self._changes.followed[head].tree.replace(key, old, new)
                if new is not None:
                    self._note_deaths(head, [(key, new)])
        return _SLICE_KEYS if noted else 0

    def _note_deaths(self, head: bytes, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        self.first_death[head] = min(first_death(pairs), self.first_death.get(head, inf))

    def _is_turn_over(self, count: int) -> bool:
        self._read_since += count
        if self._read_since < _SLICE_KEYS * (_FILLING_SLICES if self._replica.is_filling else 1):
            return False
        self._read_since = 0
        return True
