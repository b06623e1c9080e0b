"""The Raft archive, which keeps trimmed entries on disk so that a lagging member can catch up without a snapshot.

The archive is a cache. Its files are never fsynced, and a missing or corrupt file only causes a snapshot. Each file
holds one *chunk* of consecutive entries, and its name describes the chunk, so start-up reads no file.

Source: FORMATS.md, "Raft archive"; the interface, :class:`kvbus.ports.raft_log.EntryArchive`.
"""

import logging
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from kvbus.errors import CorruptionError
from kvbus.ports.disk import Disk
from kvbus_storage.checksum import extend
from kvbus_storage.engine_state import EngineState
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.payload import RaftEntries, decode_entries, encode_entries
from kvbus_storage.raft_group import GroupLog

logger = logging.getLogger(__name__)

FOLDER = "raft-archive"
_NAME = re.compile("v1" + "-(0|[1-9][0-9]*)" * 6)
_CRC_BYTES = 4
_CHUNK_BYTES, _CHUNK_ENTRIES = 512 << 10, 1024
"""The limits of a chunk, which is sent as one message. A larger entry has a chunk of its own."""
_FLOOR_BYTES = 256 << 20
"""Below this total size, a group keeps its entries even if they are larger than its snapshot."""
_MAX_CHUNKS = 1 << 15
"""The limit on the number of files, which bounds the memory use and the start-up time."""
_REMOVALS_PER_CALL = 32
"""The files that one call removes in addition to the number written since the last call. Removal blocks the node."""
_last_of = attrgetter("last")


class _Chunk(NamedTuple):
    """A file with the entries after the index ``previous``, up to the index ``last``."""

    group: int
    previous: int
    previous_term: int
    last: int
    last_term: int
    size_bytes: int

    @property
    def path(self) -> str:
        return f"{FOLDER}/v1-" + "-".join(map(str, self))

    def checksum(self, payload: bytes) -> bytes:
        return extend(extend(0, self.path.encode()), payload).to_bytes(_CRC_BYTES, "little")


class RaftArchive:
    """The archived entries of all groups. ``stored_bytes`` estimates the size of the records in a key range.

    Invariant: each chunk of a group starts with the index and term at which the previous chunk ends. After
    :meth:`reconcile`, the group's log also contains the index and term at which the last chunk ends.
    """

    def __init__(self, disk: Disk, state: EngineState, stored_bytes: Callable[[bytes, bytes], int]) -> None:
        self._disk, self._state, self._stored_bytes = disk, state, stored_bytes
        # The chunks of each group that has any, oldest first, and their total size.
        self._chunks: dict[int, list[_Chunk]] = {}
        self._group_bytes: dict[int, int] = {}
        self._retained_after: dict[int, int] = {}
        # The group of each chunk that was written since the limits were last enforced.
        self._grown: list[int] = []
        self._obsolete: list[_Chunk] = []
        self._last_read: tuple[_Chunk, RaftEntries] | None = None
        matches = filter(None, map(_NAME.fullmatch, disk.list(FOLDER)))
        for chunk in sorted(_Chunk(*map(int, match.groups())) for match in matches):
            self._add(chunk)

    @property
    def size_bytes(self) -> int:
        return sum(self._group_bytes.values())

    def groups(self) -> list[int]:
        return list(self._chunks)

    def retain_after(self, group: int, index: int) -> None:
        self._retained_after[group] = index
        if group in self._chunks:
            self._discard(group, slice(bisect_right(self._chunks[group], index, key=_last_of)))

    def first_index(self, group: int) -> int | None:
        return self._chunks[group][0].previous + 1 if group in self._chunks else None

    def term(self, group: int, index: int) -> int | None:
        following = self._chunk_with(group, index + 1)
        if following is not None and following.previous == index:
            return following.previous_term
        loaded = self._load(group, index)
        return None if loaded is None else loaded.terms[index - loaded.first]

    def read(self, group: int, first: int) -> tuple[Sequence[int], Sequence[bytes]]:
        """Return the terms and the entries from index ``first`` to the end of its chunk."""
        if (loaded := self._load(group, first)) is None:
            return (), ()
        return loaded.terms[first - loaded.first :], loaded.entries[first - loaded.first :]

    def save(self, group: int, log: GroupLog, last: int) -> None:
        """Archive the applied entries of ``log`` up to index ``last`` that a member still needs."""
        self.reconcile(group, log)
        last = min(last, log.applied, log.last)
        if group in self._chunks:
            previous = self._chunks[group][-1].last
        else:
            previous = max(log.offset, self._retained_after.get(group, last))
        try:
            while previous < last and not self._state.is_space_low:
                previous = self._write_chunk(group, log, previous, last)
        except OSError as error:
            logger.warning("the Raft archive cannot be written, so lagging members will receive snapshots: %s", error)
            self._discard_all()

    def reconcile(self, group: int, log: GroupLog) -> None:
        """Discard the chunks that do not continue into ``log``, as after a snapshot or the loss of the log's end."""
        if group in self._chunks:
            self._discard(group, slice(bisect_right(self._chunks[group], log.last, key=_last_of), None))
        if group in self._chunks:
            newest = self._chunks[group][-1]
            if newest.last < log.offset or log.term_at(newest.last) != newest.last_term:
                self._discard(group, slice(None))

    def forget(self, group: int) -> None:
        """Discard the group's entries, and archive no more until the next call of :meth:`retain_after`."""
        self._retained_after.pop(group, None)
        if group in self._chunks:
            self._discard(group, slice(None))

    def enforce_limits(self, key_ranges: Callable[[int], Sequence[tuple[bytes, bytes]]]) -> None:
        """Discard the entries that cost more than a snapshot or do not fit on the disk, and remove some files."""
        if self._state.is_space_low and self._chunks:
            logger.warning("disk space is low, so the Raft archive is removed; lagging members will receive snapshots")
            self._discard_all()
        grown, self._grown = self._grown, []
        for group in dict.fromkeys(grown):
            if self.size_bytes > _FLOOR_BYTES:
                snapshot_bytes = sum(self._stored_bytes(start, end) for start, end in key_ranges(group))
                while self._group_bytes.get(group, 0) > snapshot_bytes and self.size_bytes > _FLOOR_BYTES:
                    self._discard(group, slice(1))
        for _ in range(sum(map(len, self._chunks.values())) - _MAX_CHUNKS):
            self._discard(max(self._chunks, key=lambda group: len(self._chunks[group])), slice(1))
        for _ in range(min(len(self._obsolete), _REMOVALS_PER_CALL + len(grown))):
            self._remove(self._obsolete.pop())

    def _write_chunk(self, group: int, log: GroupLog, previous: int, limit: int) -> int:
        """Write one chunk of the entries after ``previous`` and up to ``limit``, and return its last index."""
        start = previous - log.offset
        entries = log.entries[start : start + min(limit - previous, _CHUNK_ENTRIES)]
        count = max(1, bisect_right(list(accumulate(map(len, entries))), _CHUNK_BYTES))
        terms = log.terms[start : start + count]
        payload = encode_entries(group, previous + 1, terms, entries[:count])
        chunk = _Chunk(group, previous, log.term_at(previous), previous + count, terms[-1], _CRC_BYTES + len(payload))
        # The chunk is added first, so that a partial file is removed with the others.
        self._add(chunk)
        self._grown.append(group)
        with closing(self._disk.create(chunk.path)) as file:
            file.append(chunk.checksum(payload) + payload)
        self._state.record_written(chunk.size_bytes)
        return chunk.last

    def _add(self, chunk: _Chunk) -> None:
        older = self._chunks.get(chunk.group)
        if older and (older[-1].last, older[-1].last_term) != (chunk.previous, chunk.previous_term):
            self._discard(chunk.group, slice(None))
        self._chunks.setdefault(chunk.group, []).append(chunk)
        self._group_bytes[chunk.group] = self._group_bytes.get(chunk.group, 0) + chunk.size_bytes

    def _chunk_with(self, group: int, index: int) -> _Chunk | None:
        chunks = self._chunks.get(group)
        if not chunks or not chunks[0].previous < index <= chunks[-1].last:
            return None
        return chunks[bisect_left(chunks, index, key=_last_of)]

    def _load(self, group: int, index: int) -> RaftEntries | None:
        """Return the chunk that contains ``index``. An unreadable chunk is discarded together with the older ones."""
        if (chunk := self._chunk_with(group, index)) is None:
            return None
        if self._last_read is None or self._last_read[0] is not chunk:
            try:
                self._last_read = chunk, _decode(chunk, self._disk.read(chunk.path))
            except (OSError, CorruptionError, FormatError) as error:
                logger.warning("%s cannot be read, so a lagging member will receive a snapshot: %s", chunk.path, error)
                self._discard(group, slice(self._chunks[group].index(chunk) + 1))
                return None
        return self._last_read[1]

    def _discard(self, group: int, positions: slice) -> None:
        chunks = self._chunks[group]
        self._obsolete += chunks[positions]
        self._group_bytes[group] -= sum(chunk.size_bytes for chunk in chunks[positions])
        del chunks[positions]
        if not chunks:
            del self._chunks[group], self._group_bytes[group]

    def _discard_all(self) -> None:
        for group in self.groups():
            self._discard(group, slice(None))

    def _remove(self, chunk: _Chunk) -> None:
        try:
            self._disk.remove(chunk.path)
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("%s is obsolete but cannot be removed: %s", chunk.path, error)


def _decode(chunk: _Chunk, data: bytes) -> RaftEntries:
    payload = data[_CRC_BYTES:]
    if data[:_CRC_BYTES] != chunk.checksum(payload):
        raise FormatError("the checksum does not match")
    return decode_entries(payload)
