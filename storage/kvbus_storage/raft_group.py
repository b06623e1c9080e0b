"""The in-memory log and state of one Raft group."""

from __future__ import annotations

from kvbus.ports.raft_log import HardState


class GroupLog:
    """The log of one Raft group. ``entries[i]`` has index ``offset + 1 + i``.

    ``oldest_segment`` is the oldest segment with records of this group, or None. Entries up to index
    ``memory_only_index`` exist only in memory. ``referable`` may name a segment and an index from which on all entries
    are logged in that segment or a later one.
    """

    __slots__ = (
        "applied",
        "entries",
        "memory_only_index",
        "offset",
        "offset_term",
        "oldest_segment",
        "referable",
        "state",
        "terms",
    )

    def __init__(self) -> None:
        self.state = HardState()
        self.offset = self.offset_term = 0
        self.terms: list[int] = []
        self.entries: list[bytes] = []
        self.applied = self.memory_only_index = 0
        self.oldest_segment: int | None = None
        self.referable: tuple[int, int] | None = None

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.offset + len(self.entries)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``, which is between ``offset`` and ``last``."""
        return self.terms[index - self.offset - 1] if index > self.offset else self.offset_term

    def is_empty(self) -> bool:
        """Return whether the group has no state to keep."""
        return not self.entries and self.state == (0, 0) and self.offset == self.applied == 0

    def check_invariants(self) -> None:
        """Assert that the fields are consistent. The check takes constant time."""
        assert len(self.terms) == len(self.entries), "every entry has a term"
        assert self.memory_only_index <= self.last, "the memory-only entries are a prefix of the log"
        assert self.memory_only_index <= max(self.offset, self.applied), "every unapplied entry is in the commit log"
