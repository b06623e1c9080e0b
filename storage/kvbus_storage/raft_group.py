"""The in-memory log and state of one Raft group."""

from dataclasses import dataclass, field

from kvbus.ports.raft_log import HardState


@dataclass(slots=True, eq=False)
class GroupLog:
    """The log of one Raft group. ``entries[i]`` has index ``offset + 1 + i``.

    ``oldest_segment`` is the oldest segment with records of this group, or None. Entries up to index
    ``memory_only_index`` exist only in memory. ``referable`` may name a segment and an index from which on all entries
    are logged in that segment or a later one.
    """

    state: HardState = field(default_factory=HardState)
    offset: int = 0
    offset_term: int = 0
    terms: list[int] = field(default_factory=list[int])
    entries: list[bytes] = field(default_factory=list[bytes])
    applied: int = 0
    memory_only_index: int = 0
    oldest_segment: int | None = None
    referable: tuple[int, int] | None = None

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
