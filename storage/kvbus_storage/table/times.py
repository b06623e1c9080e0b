"""A table's time index, which has the earliest death and the newest write of each block. This module performs no I/O.

The index has one *section* for each partition, because partitions that share a block are searched independently.

Source: FORMATS.md, "Time index".
"""

import logging
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from struct import Struct, pack, unpack
from typing import NamedTuple

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES, space_of_key
from kvbus.ports.engine import RecordTimes
from kvbus_storage.format_error import FormatError
from kvbus_storage.table.format import encode_stored
from kvbus_storage.tombstone import TOMBSTONE

logger = logging.getLogger(__name__)

UNKNOWN_DEATH_MS, UNKNOWN_WRITE_MS = 0.0, inf
"""The times of a block that was not indexed. Every search reads such a block."""
DIRECTORY_OFFSET = Struct("<Q")
_SECTION = Struct("<6sIIQIdd")
_BYTES_PER_BLOCK = 16


class Section(NamedTuple):
    """A directory entry, which locates and summarizes the times of one partition's blocks."""

    head: bytes
    first_block: int
    blocks: int
    offset: int
    stored_bytes: int
    earliest_death_ms: float
    newest_write_ms: float


class Directory:
    """The sections of a table, in key order. They stay encoded, which saves memory.

    Raises:
        FormatError: ``data`` is malformed.
    """

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        if len(data) % _SECTION.size:
            raise FormatError("is not a list of sections")
        self.data = data

    def __iter__(self) -> Iterator[Section]:
        return map(Section._make, _SECTION.iter_unpack(self.data))

    def find(self, head: bytes) -> Section | None:
        """Return a partition's section, or None if the table has none of its keys."""
        data, size = self.data, _SECTION.size
        offset = size * bisect_left(range(0, len(data), size), head, key=lambda at: data[at : at + ENGINE_HEAD_BYTES])
        return Section._make(_SECTION.unpack_from(data, offset)) if data.startswith(head, offset) else None


def decode_times(data: bytes, blocks: int) -> tuple[array[float], array[float]]:
    """Return the earliest death and the newest write of each block of a section, or raise ``FormatError``."""
    if len(data) != blocks * _BYTES_PER_BLOCK:
        raise FormatError(f"does not have the times of {blocks} blocks")
    times = array("d", unpack(f"<{2 * blocks}d", data))
    return times[:blocks], times[blocks:]


def partitions_of(keys: Sequence[bytes]) -> Iterator[tuple[bytes, int, int]]:
    """Yield the head of each partition among the ascending ``keys``, and the bounds of the slice of its user keys."""
    begin = 0
    while begin < len(keys):
        head = keys[begin][:ENGINE_HEAD_BYTES]
        end = bisect_left(keys, head + AFTER_KEYS, begin) if len(head) == ENGINE_HEAD_BYTES else begin
        if begin < end:
            yield head, begin, end
        begin = max(end, begin + 1)


@dataclass(slots=True)
class _OpenSection:
    first_block: int
    times: RecordTimes | None
    deaths: list[float] = field(default_factory=list[float])
    writes: list[float] = field(default_factory=list[float])


class TimesBuilder:
    """Builds the time index of one table. ``times`` has the functions of each indexed keyspace, by its number."""

    def __init__(self, times: Mapping[int, RecordTimes]) -> None:
        self._times = times
        self._sections: dict[bytes, _OpenSection] = {}

    def add_blocks(
        self, first: int, keys: list[bytes], records: list[bytes], ends: Sequence[int], *, has_tombstones: bool
    ) -> None:
        """Index the table's next blocks, which are numbered from ``first`` and end before the positions ``ends``.

        ``has_tombstones`` is false if the blocks certainly have none.
        """
        if not self._times:
            return
        for head, begin, end in partitions_of(keys):
            skipped = bisect_right(ends, begin)
            if (section := self._sections.get(head)) is None:
                section = self._sections[head] = _OpenSection(first + skipped, self._times.get(space_of_key(head)))
            deaths, writes = _times_of(section, head, records[begin:end], has_tombstones)
            if len(ends) == len(keys):
                # Each record has a block of its own, so its times are those of its block.
                section.deaths += deaths
                section.writes += writes
                continue
            bounds = [0, *(each - begin for each in ends[skipped : bisect_left(ends, end)]), end - begin]
            blocks = list(map(slice, bounds, bounds[1:]))
            section.deaths += map(min, map(deaths.__getitem__, blocks))
            section.writes += map(max, map(writes.__getitem__, blocks))

    def encode(self, offset: int) -> bytes:
        """Encode the index for the file position ``offset``. The result is empty if nothing was indexed."""
        if not self._sections:
            return b""
        parts, directory = list[bytes](), list[bytes]()
        for head, section in self._sections.items():
            deaths, writes = section.deaths, section.writes
            stored = encode_stored(pack(f"<{2 * len(deaths)}d", *deaths, *writes), "none")
            directory.append(
                _SECTION.pack(head, section.first_block, len(deaths), offset, len(stored), min(deaths), max(writes))
            )
            parts.append(stored)
            offset += len(stored)
        return b"".join((*parts, encode_stored(b"".join(directory), "none"), DIRECTORY_OFFSET.pack(offset)))


def _times_of(
    section: _OpenSection, head: bytes, records: list[bytes], has_tombstones: bool
) -> tuple[Sequence[float], Sequence[float]]:
    """Return the death and the write of each record. A tombstone has the times that affect no block."""
    if (times := section.times) is not None:
        try:
            if not has_tombstones:
                return times.deaths(records), times.writes(records)
            live = [record for record in records if record is not TOMBSTONE]
            deaths, writes = iter(times.deaths(live)), iter(times.writes(live))
            return (
                [inf if record is TOMBSTONE else next(deaths) for record in records],
                [0.0 if record is TOMBSTONE else next(writes) for record in records],
            )
        except Exception as error:
            # A malformed record must not fail the job, because the engine could then never flush again.
            logger.error("partition %s has a malformed record and is not fully indexed: %r", head.hex(), error)
            section.times = None
    return [UNKNOWN_DEATH_MS] * len(records), [UNKNOWN_WRITE_MS] * len(records)
