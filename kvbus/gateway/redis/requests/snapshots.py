"""The rule by which one read of several keys is a snapshot.

A batch reads each key separately, so another client can write between two of them. But keys with one tag share a Raft
log. If each key exists, and no revision exceeds one that was committed before the read began, then every key had its
value at that beginning. A missing key has no revision, so it could have been deleted during the read.
"""

from collections.abc import Callable, Sequence
from functools import partial

type SnapshotTest = Callable[[Sequence[int]], bool]
"""Takes the revisions that a read has returned, and returns whether its values certainly existed together."""


class CommittedRevisions:
    """The highest revision that reads have returned for each tag, in one generation of a CP keyspace."""

    def __init__(self, rev_base: int) -> None:
        self._rev_base = rev_base
        self._highest: dict[bytes, int] = {}

    def begin_read(self, tag: bytes) -> SnapshotTest:
        """Return the test for a read of keys with ``tag``. The read must not have been sent yet."""
        return partial(self._is_snapshot, tag, self._highest.get(tag, 0))

    def _is_snapshot(self, tag: bytes, committed: int, revisions: Sequence[int]) -> bool:
        highest = max(revisions)
        if highest > self._highest.get(tag, 0):
            self._highest[tag] = highest
        # A revision below the base comes from a node that has yet to learn of a restore.
        return self._rev_base < min(revisions) and highest <= committed
