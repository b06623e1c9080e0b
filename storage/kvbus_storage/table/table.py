"""The SSTable reader.

Source: FORMATS.md, "Table".
"""

import logging
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterator
from copy import copy
from functools import partial

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.core.keyspace import AFTER_KEYS
from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Disk, ReadFile
from kvbus_storage.format_error import FormatError, VersionError
from kvbus_storage.merge import Chunk
from kvbus_storage.table.block import DataBlock
from kvbus_storage.table.bloom import Filter
from kvbus_storage.table.cache import BlockCache, Blocks
from kvbus_storage.table.format import (
    FOOTER_BYTES,
    Footer,
    Index,
    count_blocks,
    decode_data_block,
    decode_footer,
    decode_index,
    decode_stored,
    encode_index,
    table_name,
)
from kvbus_storage.table.times import (
    DIRECTORY_OFFSET,
    UNKNOWN_DEATH_MS,
    UNKNOWN_WRITE_MS,
    Directory,
    Section,
    decode_times,
)
from kvbus_storage.table.writer import TableMeta

logger = logging.getLogger(__name__)

_BLOCK_BITS = 32
_WINDOW_BLOCKS, _WINDOW_BYTES = 32, 128 << 10
_SEPARATOR_BYTES = 80
"""The approximate memory usage of one index entry: a short bytes object, two pointers and an offset."""
_WITHOUT_TIME_INDEX = "a table is searched without its time index until it is compacted; no data is lost: %s"


class Table:
    """An open table. Its filter and index are in memory, and its blocks are read through ``cache``.

    ``index`` is the encoded index, whose checksum has been verified. It is decoded on first use, because decoding the
    indexes of all of a job's output tables at once would block the event loop.

    ``deleted_ranges`` lists the half-open ``(start, end)`` key ranges that were deleted after the table was written.

    ``directory`` lists the sections of the time index, and is None if the table has no such index. ``deaths`` has the
    earliest death in each block, for the partitions in which a search has found a block that is due.

    ``corrupt_offsets`` has the offsets at which reads of data blocks have failed. All views of a table share it.
    """

    __slots__ = (
        "_blocks",
        "_bounds",
        "_cache",
        "_directory",
        "_encoded_index",
        "_first_number",
        "_has_corrupt_times",
        "_name",
        "_separators",
        "bloom",
        "corrupt_offsets",
        "deaths",
        "deleted_ranges",
        "file",
        "filter",
        "first_key",
        "last_key",
        "memory_bytes",
        "meta",
        "number",
    )

    def __init__(
        self,
        file: ReadFile,
        meta: TableMeta,
        bloom: Filter,
        index: bytes,
        blocks: int,
        cache: BlockCache,
        directory: Directory | None = None,
    ) -> None:
        self.meta = meta
        self.number, self._name = meta.number, table_name(meta.number)
        self.first_key = meta.first_key
        self.last_key = meta.last_key
        self.deleted_ranges: tuple[tuple[bytes, bytes], ...] = ()
        self.filter = bloom
        self.bloom: Container[int] = bloom.bloom
        self.memory_bytes = bloom.size_bytes + _SEPARATOR_BYTES * blocks + (len(directory.data) if directory else 0)
        self._directory, self._has_corrupt_times = directory, False
        self.deaths: dict[bytes, array[float]] = {}
        self.corrupt_offsets: set[int] = set()
        self.file = file
        self._encoded_index = index
        self._separators: list[bytes] = []
        self._bounds: array[int] = array("Q")
        self._cache = cache
        # The cached blocks. The cache clears an entry when it evicts the block.
        self._blocks = Blocks([None] * blocks)
        self._first_number = meta.number << _BLOCK_BITS

    @property
    def blocks(self) -> int:
        return len(self._separators or self._load_index())

    def find(self, key: bytes) -> bytes | None:
        """Return the record at ``key``, TOMBSTONE for a tombstone, or None. The key must be within the table's range.

        Raises:
            CorruptionError: The block is corrupt.
        """
        index = bisect_left(self._separators or self._load_index(), key)
        block = self._blocks[index]
        if block is None:
            block = self._read_block(index)
            self._cache.put(self._blocks, index, self._first_number + index, block)
        else:
            block.uses += 1
            self._cache.hits += 1
        return block.find(key)

    def without(self, start: bytes, end: bytes) -> Table:
        """Return a view of this table in which the keys with ``start <= key < end`` are deleted."""
        if start >= end or start > self.last_key or self.first_key >= end or (start, end) in self.deleted_ranges:
            return self
        clone = copy(self)
        clone.deleted_ranges = (*self.deleted_ranges, (start, end))
        return clone

    def visible(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the parts of the half-open range ``start`` to ``end`` that have not been deleted, in order."""
        if self.deleted_ranges:
            # A part outside the table's keys is empty, but reading it would fail if the table is corrupt.
            start, end = max(start, self.first_key), min(end, self.last_key + b"\0")
        return remaining_parts(start, end, self.deleted_ranges)

    @property
    def is_fully_deleted(self) -> bool:
        """Whether range deletions cover all of the table's keys."""
        return bool(self.deleted_ranges) and not self.visible(self.first_key, self.last_key + b"\0")

    def is_deleted(self, key: bytes) -> bool:
        return any(start <= key < end for start, end in self.deleted_ranges)

    def block_of(self, key: bytes) -> int:
        """Return the first block that may contain ``key`` or a later key, or :attr:`blocks` if there is none."""
        return bisect_left(self._separators or self._load_index(), key)

    def approximate_bytes(self, start: bytes, end: bytes) -> int:
        """Estimate the size of the keys with ``start <= key < end`` from the index, to within a block at each end."""
        if start <= self.first_key and self.last_key < end:
            return self.meta.size_bytes
        try:
            first, last = self._blocks_in(start, end)
        except CorruptionError:
            # Reads report the corruption. A scrape must still succeed.
            return 0
        bounds = self._bounds
        return self.meta.size_bytes * (bounds[last] - bounds[first]) // (bounds[-1] - bounds[0]) if first < last else 0

    def evenly_spaced_blocks(self, count: int, key_range: tuple[bytes, bytes] | None = None) -> list[int]:
        """Return the blocks at ``count`` evenly spaced offsets of the table, or of a half-open range of its keys.

        A large block can appear several times.
        """
        first, last = (0, self.blocks) if key_range is None else self._blocks_in(*key_range)
        if first >= last:
            return []
        bounds = self._bounds
        begin, size_bytes = bounds[first], bounds[last] - bounds[first]
        return [bisect_right(bounds, begin + size_bytes * (2 * at + 1) // (2 * count)) - 1 for at in range(count)]

    def _blocks_in(self, start: bytes, end: bytes) -> tuple[int, int]:
        """Return the first block and the end of the blocks that count as part of a half-open key range."""
        return self.block_of(start), self.blocks if self.last_key < end else self.block_of(end)

    def key_after(self, block: int) -> bytes:
        """Return a key that is above the keys of ``block`` and at most the first key of the next block."""
        return (self._separators or self._load_index())[block] + b"\0"

    def section(self, head: bytes) -> Section | None:
        """Return a partition's section of the time index, or None if the table has none of its keys.

        If the table has no time index, the section has unknown times and no stored bytes.
        """
        if self._directory is not None:
            return self._directory.find(head)
        first, last = self.block_of(head), min(self.block_of(head + AFTER_KEYS), self.blocks - 1)
        # A corrupt table has no blocks. Its section has one, so that a search reports the corruption.
        return Section(head, first, max(last - first + 1, 1), 0, 0, UNKNOWN_DEATH_MS, UNKNOWN_WRITE_MS)

    def read_times(self, section: Section) -> tuple[array[float], array[float]]:
        """Return the earliest death and the newest write of each block of a section. Corrupt times are unknown."""
        if section.stored_bytes and not self._has_corrupt_times:
            try:
                return read_section(self.file, section, self._name)
            except CorruptionError as error:
                logger.error(_WITHOUT_TIME_INDEX, error)
                self._has_corrupt_times = True
        return array("d", [UNKNOWN_DEATH_MS]) * section.blocks, array("d", [UNKNOWN_WRITE_MS]) * section.blocks

    def is_cached(self, block: int) -> bool:
        return self._blocks[block] is not None

    def entries(self, block: int) -> Chunk:
        """Return a block's keys and records. This uses the cache but does not modify it.

        Raises:
            CorruptionError: The block is corrupt.
        """
        cached = self._blocks[block]
        return (self._read_block(block) if cached is None else cached).entries()

    def scan(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        """Yield the entries with ``start <= key < end`` in order, in chunks.

        Raises:
            CorruptionError: A block is corrupt.
        """
        block, count = self.block_of(start), 1
        while block < self.blocks:
            keys, records = self._entries_of(block, min(block + count, self.blocks))
            block += count
            # Most scans are short, so the readahead starts small and doubles.
            count = min(2 * count, _WINDOW_BLOCKS, 1 + _WINDOW_BYTES * self.blocks // (self.meta.data_bytes + 1))
            low, high = bisect_left(keys, start), bisect_left(keys, end)
            if low < high:
                yield keys[low:high], records[low:high]
            if high < len(keys):
                return

    def scan_backwards(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        """Yield the entries with ``start <= key < end``, starting with the last chunk.

        The keys within a chunk ascend.

        Raises:
            CorruptionError: A block is corrupt.
        """
        first = self.block_of(start)
        for block in range(min(self.block_of(end), self.blocks - 1), first - 1, -1):
            keys, records = self.entries(block)
            low, high = bisect_left(keys, start), bisect_left(keys, end)
            if low < high:
                yield keys[low:high], records[low:high]

    def close(self) -> None:
        self.file.close()

    def _load_index(self) -> list[bytes]:
        try:
            index = decode_index(self._encoded_index)
        except FormatError as error:
            raise CorruptionError(f"the table's index {error}", self._name, 0) from error
        if index.separators:
            self._encoded_index = b""
        self._separators, self._bounds = index.separators, index.bounds
        return self._separators

    def _entries_of(self, first: int, last: int) -> Chunk:
        """Return the entries of blocks ``first`` to ``last - 1``. Only a single-block read uses the cache."""
        if last - first == 1:
            return self.entries(first)
        try:
            return read_entries(self.file, self._bounds, first, last, self._name)
        except CorruptionError as error:
            self._record_corruption(error)
            raise

    def _read_block(self, index: int) -> DataBlock:
        bounds = self._bounds
        begin = bounds[index]
        try:
            return _decoded(self.file.read(begin, bounds[index + 1] - begin), self._name, begin)
        except CorruptionError as error:
            self._record_corruption(error)
            raise

    def _record_corruption(self, error: CorruptionError) -> None:
        if not self.corrupt_offsets:
            logger.error("a table has a corrupt block: %s", str(error))
        self.corrupt_offsets.add(error.offset)


class CorruptTable(Table):
    """A placeholder for a table that cannot be opened. Every read in its key range raises ``CorruptionError``."""

    def __init__(self, file: ReadFile, meta: TableMeta, cache: BlockCache, error: CorruptionError) -> None:
        super().__init__(file, meta, Filter.of_hashes([]), encode_index(b"", b"", [], []), 0, cache)
        self.bloom = _MatchAllFilter()
        # Each read raises a copy of the error, because a raised exception keeps its stack frames and their variables
        # alive.
        self._error = copy(error)

    def find(self, key: bytes) -> bytes | None:
        raise copy(self._error)

    def is_cached(self, block: int) -> bool:
        """Return False, because the table has no readable blocks."""
        return False

    def entries(self, block: int) -> Chunk:
        raise copy(self._error)

    def scan(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        raise copy(self._error)

    def scan_backwards(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        raise copy(self._error)


class _MatchAllFilter:
    """A filter that matches every key."""

    def __contains__(self, hashed: object) -> bool:
        return True


def remaining_parts(
    start: bytes, end: bytes, deleted_ranges: tuple[tuple[bytes, bytes], ...]
) -> list[tuple[bytes, bytes]]:
    """Return the parts of a half-open key range that lie outside ``deleted_ranges``, in order."""
    parts: list[tuple[bytes, bytes]] = []
    for deleted_from, deleted_to in sorted(deleted_ranges):
        if start < deleted_from:
            parts.append((start, min(deleted_from, end)))
        start = max(start, deleted_to)
        if start >= end:
            return parts
    return [*parts, (start, end)] if start < end else parts


def open_table(disk: Disk, meta: TableMeta, cache: BlockCache) -> Table:
    """Open the table that ``meta`` describes.

    Raises:
        CorruptionError: The table is missing, or its filter, index or footer is corrupt.
        ConfigError: A newer version of kvbus wrote the table.
    """
    file = _open_file(disk, meta)
    try:
        return _read_table(file, meta, cache)
    except BaseException:
        file.close()
        raise


def open_table_or_placeholder(disk: Disk, meta: TableMeta, cache: BlockCache) -> Table:
    """Open the table that ``meta`` describes, or return a placeholder if it is corrupt.

    Raises:
        CorruptionError: The table is missing.
        ConfigError: A newer version of kvbus wrote the table.
    """
    file = _open_file(disk, meta)
    try:
        return _read_table(file, meta, cache)
    except CorruptionError as error:
        logger.error(
            "a table cannot be opened, so the keys from %r to %r are unreadable: %s",
            meta.first_key,
            meta.last_key,
            error,
        )
        return CorruptTable(file, meta, cache, error)


def _open_file(disk: Disk, meta: TableMeta) -> ReadFile:
    name = table_name(meta.number)
    try:
        return disk.open(name)
    except FileNotFoundError as error:
        raise CorruptionError(f"the table is missing. {RECOVERY_ADVICE}", name, 0) from error
    except CorruptionError as error:
        raise CorruptionError(f"{error.message}. {RECOVERY_ADVICE}", name, 0) from error


def _read_table(file: ReadFile, meta: TableMeta, cache: BlockCache) -> Table:
    name = table_name(meta.number)
    footer = read_footer(file, name)
    if (file.size, footer.number, footer.entries) != (meta.size_bytes, meta.number, meta.entries):
        raise CorruptionError("the table does not match its manifest entry", name, 0)
    index, blocks = _read_part(file, footer.index_offset, footer.index_end, name, "index", _counted)
    bloom = _read_part(file, footer.filter_offset, footer.index_offset, name, "filter", Filter.decode)
    try:
        directory = read_directory(file, footer, name)
    except CorruptionError as error:
        logger.error(_WITHOUT_TIME_INDEX, error)
        directory = None
    return Table(file, meta, bloom, index, blocks, cache, directory)


def _counted(index: bytes) -> tuple[bytes, int]:
    return index, count_blocks(index)


def read_footer(file: ReadFile, name: str) -> Footer:
    """Read a table's footer.

    Raises:
        CorruptionError: The footer is corrupt.
        ConfigError: A newer version of kvbus wrote the table.
    """
    at = max(file.size - FOOTER_BYTES, 0)
    try:
        return decode_footer(file.read(at, FOOTER_BYTES))
    except FormatError as error:
        raise CorruptionError(f"the table's footer {error}", name, at) from error
    except VersionError as error:
        raise ConfigError(f"{name} {error}: a newer kvbus wrote it; start that version") from error


def read_index(file: ReadFile, footer: Footer, name: str) -> Index:
    """Read a table's index, or raise ``CorruptionError`` if it is corrupt."""
    return _read_part(file, footer.index_offset, footer.index_end, name, "index", decode_index)


def read_directory(file: ReadFile, footer: Footer, name: str) -> Directory | None:
    """Read the directory of a table's time index, if it has one. Raise ``CorruptionError`` if it is corrupt."""
    if footer.index_end == file.size - FOOTER_BYTES:
        return None
    end = file.size - FOOTER_BYTES - DIRECTORY_OFFSET.size
    (begin,) = DIRECTORY_OFFSET.unpack(file.read(end, DIRECTORY_OFFSET.size))
    if not footer.index_end <= begin < end:
        raise CorruptionError("the table's time index has an invalid offset", name, end)
    return _read_part(file, begin, end, name, "time index", Directory)


def read_section(file: ReadFile, section: Section, name: str) -> tuple[array[float], array[float]]:
    """Read the times of a section's blocks, or raise ``CorruptionError`` if they are corrupt."""
    decode = partial(decode_times, blocks=section.blocks)
    return _read_part(file, section.offset, section.offset + section.stored_bytes, name, "time index", decode)


def read_entries(file: ReadFile, bounds: array[int], first: int, last: int, name: str) -> Chunk:
    """Read the keys and records of blocks ``first`` to ``last - 1`` with a single read.

    Block i occupies the bytes from ``bounds[i]`` to ``bounds[i + 1]``.

    Raises:
        CorruptionError: A block is corrupt.
    """
    begin = bounds[first]
    data = file.read(begin, bounds[last] - begin)
    keys: list[bytes] = []
    records: list[bytes] = []
    for block in range(first, last):
        stored = data[bounds[block] - begin : bounds[block + 1] - begin]
        more_keys, more_records = _decoded(stored, name, bounds[block]).entries()
        keys += more_keys
        records += more_records
    return keys, records


def _decoded(stored: bytes, name: str, offset: int) -> DataBlock:
    try:
        return decode_data_block(stored)
    except FormatError as error:
        raise CorruptionError(f"the block {error}", name, offset) from error


def _read_part[Part](
    file: ReadFile, begin: int, end: int, name: str, noun: str, decode: Callable[[bytes], Part]
) -> Part:
    try:
        return decode(decode_stored(file.read(begin, end - begin)))
    except ValueError as error:
        raise CorruptionError(f"the table's {noun} {error}", name, begin) from error
