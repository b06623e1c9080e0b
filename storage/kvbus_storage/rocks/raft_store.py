"""Storage of Raft logs in RocksDB, with one key for each group's state and one key for each log entry.

::

    group u64 | 0                   RAFT_STATE's payload | applied index u64
    group u64 | index u64, from 1   term u64 | entry

Keys are big-endian, so that a group's keys are contiguous. Source: FORMATS.md, "RocksDB".
"""

from collections.abc import Iterable
from struct import Struct
from struct import error as struct_error

from kvbus.ports.raft_log import HardState
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import Kind
from kvbus_storage.log.payload import RaftState, decode_entries, decode_state, encode_state
from kvbus_storage.raft_group import GroupLog
from kvbus_storage.raft_log import RecoveredRaft

KEY_BYTES = 16
_KEY = Struct(">QQ")
_NUMBER = Struct("<Q")


class RaftStore:
    """Tracks the changes to Raft groups since the last write.

    Raises:
        FormatError: ``metadata`` does not contain valid Raft metadata.
    """

    def __init__(self, metadata: Iterable[tuple[bytes, bytes]]) -> None:
        self.recovered = RecoveredRaft({})
        # Maps each changed group to the lowest index that was appended, or to None if no entries were appended.
        self._dirty: dict[int, int | None] = {}
        self._load(metadata)
        # The first and last index of each group in the database.
        self._stored = {number: (group.offset + 1, group.last) for number, group in self.recovered.groups.items()}

    def touch(self, kind: Kind, payload: bytes) -> None:
        """Mark the group that a log record changes as dirty."""
        group = _NUMBER.unpack_from(payload)[0]
        lowest = self._dirty.get(group)
        if kind == Kind.RAFT_ENTRY:
            first = decode_entries(payload).first
            lowest = first if lowest is None else min(lowest, first)
        self._dirty[group] = lowest

    def changes(self) -> dict[bytes, bytes | None]:
        """Return the metadata writes that bring the database up to date with memory."""
        writes: dict[bytes, bytes | None] = {}
        for number, lowest in self._dirty.items():
            group = self.recovered.groups.get(number, GroupLog())
            first, last = self._stored.get(number, (1, 0))
            obsolete = (*range(first, min(group.offset, last) + 1), *range(max(group.last + 1, first), last + 1))
            writes |= dict.fromkeys(_KEY.pack(number, index) for index in obsolete)
            if number not in self.recovered.groups:
                writes[_KEY.pack(number, 0)] = None
                continue
            state = RaftState(number, *group.state, group.offset, group.offset_term, False)
            writes[_KEY.pack(number, 0)] = encode_state(state) + _NUMBER.pack(group.applied)
            if lowest is not None:
                for index in range(max(lowest, group.offset + 1), group.last + 1):
                    position = index - group.offset - 1
                    writes[_KEY.pack(number, index)] = _NUMBER.pack(group.terms[position]) + group.entries[position]
        return writes

    def written(self) -> None:
        """Record that the result of :meth:`changes` has been written."""
        for number in self._dirty:
            group = self.recovered.groups.get(number, GroupLog())
            self._stored[number] = (group.offset + 1, group.last)
        self._dirty.clear()

    def rolled_back(self) -> None:
        """Record that the groups have been rolled back to their stored state."""
        self._dirty.clear()

    def _load(self, metadata: Iterable[tuple[bytes, bytes]]) -> None:
        groups = self.recovered.groups
        try:
            for key, value in metadata:
                number, index = _KEY.unpack(key)
                if index == 0:
                    state = decode_state(value[: -_NUMBER.size])
                    groups[number] = group = GroupLog()
                    group.state = HardState(state.term, state.vote)
                    group.offset, group.offset_term = state.offset, state.offset_term
                    group.applied = _NUMBER.unpack(value[-_NUMBER.size :])[0]
                    continue
                group = groups[number]
                if index != group.last + 1:
                    raise FormatError(f"group {number} lacks entry {group.last + 1}")
                group.terms.append(_NUMBER.unpack_from(value)[0])
                group.entries.append(value[_NUMBER.size :])
        except (struct_error, KeyError) as error:
            raise FormatError("the metadata of a Raft group is malformed") from error
