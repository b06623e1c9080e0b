"""The RaftLog interface: persistent storage for a node's Raft groups.

The engine keeps the Raft logs in the same commit log as the data, so one fsync per step of the node covers both. An
implementation guarantees the following:

- An append, a vote or an apply is durable once the engine's ``durable_lsn`` has reached the log sequence number (LSN)
  that the call returned.
- An append permanently replaces the group's entries from the first appended index on. A truncated suffix does not
  reappear after a restart.
- A group's term, vote and entries survive the removal of old log segments, however long the group is idle. If there are
  many megabytes of applied entries, a restart may retain only the newest.
- An entry affects the data only after :meth:`RaftLog.apply` has been called for it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from kvbus.core.types import Lsn


class HardState(NamedTuple):
    """The state that a replica must persist: its term and its vote in that term. A vote of 0 means no vote."""

    term: int = 0
    vote: int = 0


class ReservedVotes:
    """The hard state of each group that a full commit log has refused. The node has reserved disk space for it.

    A group with a replica that is being rebuilt needs the votes of all its other members, even if their disks are full.

    Args:
        states: The stored hard states by group.
        write: Durably replaces the stored hard states, and returns False if that fails. By default it always fails.
    """

    def __init__(
        self,
        states: Mapping[int, HardState] | None = None,
        write: Callable[[Mapping[int, HardState]], bool] = lambda states: False,
    ) -> None:
        self._states, self._write = states or {}, write

    def newest(self, group_id: int, logged: HardState) -> HardState:
        """Return the group's hard state, given the one in the commit log."""
        return max(logged, self._states.get(group_id, logged), key=lambda state: (state.term, state.vote > 0))

    def save(self, group_id: int, state: HardState) -> bool:
        """Store a group's hard state durably, and return whether that succeeded."""
        states = {**self._states, group_id: state}
        if is_written := self._write(states):
            self._states = states
        return is_written


class EntryArchive(Protocol):
    """Entries that were trimmed from the logs, but that remain on disk for lagging members.

    A :class:`RaftLog` may offer an archive as its attribute ``entry_archive``. A group's archived entries are
    committed, and they continue without a gap into its log. The archive may discard them at any time. A member that
    needs a discarded entry receives a snapshot instead.
    """

    def retain_after(self, group: int, index: int) -> None:
        """Archive the entries after ``index`` when they are trimmed, and discard the earlier ones.

        Args:
            group: The group number.
            index: The last index that no member needs.
        """
        ...

    def first_index(self, group: int) -> int | None:
        """Return the index of the oldest archived entry, or None if there is none.

        Args:
            group: The group number.
        """
        ...

    def term(self, group: int, index: int) -> int | None:
        """Return the term of an archived entry or of the entry just before them, or None if it is unavailable.

        Args:
            group: The group number.
            index: The index of the entry.
        """
        ...

    def read(self, group: int, first: int) -> tuple[Sequence[int], Sequence[bytes]]:
        """Return the terms and the entries for one message. Both are empty if the first entry is unavailable.

        Args:
            group: The group number.
            first: The index of the first entry.
        """
        ...

    def enforce_limits(self, key_ranges: Callable[[int], Sequence[tuple[bytes, bytes]]]) -> None:
        """Discard the entries that are not worth their disk space. Call this several times a second.

        Args:
            key_ranges: A function that returns the ranges of engine keys that a snapshot of a group contains.
        """
        ...


def archive_of(log: RaftLog) -> EntryArchive | None:
    """Return the archive of ``log``, or None if its engine has none."""
    return getattr(log, "entry_archive", None)


class RaftLog(Protocol):
    """The logs of all Raft groups on one node. Indexes start at 1, and an unknown group has an empty log."""

    @property
    def lost_votes(self) -> bool:
        """Whether recovery dropped the end of the log, which may have contained acknowledged entries or votes.

        Recovery cannot tell an unacknowledged write that a power failure interrupted from an acknowledged write that
        was corrupted later. Until other nodes have rebuilt this member, its responses count towards a Raft majority
        only if all members agree. The flag is not preserved across another restart. If the end of the log contains only
        zeros, it is treated as never written.
        """
        ...

    def groups(self) -> list[int]:
        """Return the numbers of the groups that have a hard state or entries, in ascending order."""
        ...

    def hard_state(self, group: int) -> HardState:
        """Return a group's term and vote.

        Args:
            group: The group number.
        """
        ...

    def save_hard_state(self, group: int, state: HardState) -> Lsn:
        """Store a group's term and vote.

        Args:
            group: The group number.
            state: The term and the vote.

        Returns:
            The LSN of the change.

        Raises:
            ReadOnly: The disk is full. Nothing was stored.
        """
        ...

    def first_index(self, group: int) -> int:
        """Return the index of the first retained entry, or the last index plus one if none is retained.

        Args:
            group: The group number.
        """
        ...

    def last_index(self, group: int) -> int:
        """Return the index of the last entry, or 0 if the group has never had one.

        Args:
            group: The group number.
        """
        ...

    def term(self, group: int, index: int) -> int:
        """Return the term of an entry.

        Args:
            group: The group number.
            index: The index of a retained entry, or the index just before the first retained entry.

        Raises:
            IndexError: The group has no such entry.
        """
        ...

    def entries(self, group: int, first: int, last: int) -> list[bytes]:
        """Return a range of entries.

        Args:
            group: The group number.
            first: The first index, inclusive.
            last: The last index, inclusive.

        Raises:
            IndexError: Some of the entries are not retained.
        """
        ...

    def append(self, group: int, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> Lsn:
        """Replace the group's log from index ``first`` on with ``entries``.

        Args:
            group: The group number.
            first: The index of the first new entry.
            terms: The term of each entry.
            entries: The new entries. An empty sequence only truncates the log.

        Returns:
            The LSN of the change.

        Raises:
            IndexError: The log would have a gap, or ``first`` has already been trimmed or applied.
            ReadOnly: The disk is full. Nothing was changed.
        """
        ...

    def trim(self, group: int, index: int, term: int) -> Lsn:
        """Discard the entries that a snapshot covers.

        If the log ends before ``index`` or has a different term there, the whole log is discarded.

        Args:
            group: The group number.
            index: The last index to discard.
            term: The term of the entry at ``index``.

        Returns:
            The LSN of the change.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        ...

    def forget(self, group: int) -> Lsn:
        """Delete all Raft state of a group, including its applied index.

        Args:
            group: The group number.

        Returns:
            The LSN of the change.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        ...

    def applied_index(self, group: int) -> int:
        """Return the index of the last entry that has been applied to the data, or 0 if there is none.

        Args:
            group: The group number.
        """
        ...

    def apply(self, group: int, index: int, keys: Sequence[bytes], records: Sequence[bytes]) -> Lsn:
        """Store the effects of committed entries atomically. After a restart, all or none of them are present.

        Args:
            group: The group number.
            index: The new applied index.
            keys: The engine keys that the entries write.
            records: The record for each key.

        Returns:
            The LSN of the change.

        Raises:
            IndexError: ``index`` does not advance from the applied index.
            ReadOnly: The disk is full. Nothing was stored.
        """
        ...
