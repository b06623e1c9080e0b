"""A table scanner that verifies every block and continues past corruption.

Source: FORMATS.md, "Table".
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import exp
from struct import error as struct_error
from typing import NamedTuple

from kvbus.core.keyspace import engine_key_text
from kvbus.errors import CorruptionError
from kvbus.ports.disk import ReadFile
from kvbus.ports.engine_tools import Damage
from kvbus_storage.format_error import FormatError
from kvbus_storage.table.block import DataBlock
from kvbus_storage.table.bloom import PROBES_BYTES, Filter, hash_key
from kvbus_storage.table.compression import StoredAs
from kvbus_storage.table.format import (
    FOOTER_BYTES,
    Footer,
    Index,
    decode_footer,
    decode_index,
    decode_stored,
    stored_as,
    table_number,
)
from kvbus_storage.table.table import read_directory, read_section
from kvbus_storage.table.times import Section, partitions_of
from kvbus_storage.table.writer import TableMeta
from kvbus_storage.tombstone import TOMBSTONE

_KEY_CHARACTERS = 40
_COMPRESSION_NAMES = {kind.value: kind.name.lower() for kind in StoredAs}


class Block(NamedTuple):
    """A scanned data block.

    If the block is unreadable, ``keys`` and ``records`` are empty and ``compression`` is "damaged".
    """

    number: int
    offset: int
    stored_bytes: int
    compression: str
    block_bytes: int
    keys: Sequence[bytes]
    records: Sequence[bytes]

    @property
    def tombstones(self) -> int:
        return sum(record is TOMBSTONE for record in self.records)


class TableScan:
    """Reads and verifies a table. ``meta`` is its manifest entry, or None to skip the comparison with the manifest.

    ``damage`` is complete only after :meth:`blocks` is exhausted.

    Raises:
        VersionError: A newer version of kvbus wrote the table.
    """

    def __init__(self, file: ReadFile, name: str, meta: TableMeta | None = None) -> None:
        self._file = file
        self._meta = meta
        self.damage: list[Damage] = []
        self.index: Index | None = None
        self.bloom: Filter | None = None
        # The sections of the time index by partition, or None if the table has no readable time index.
        self.sections: dict[bytes, Section] | None = None
        self.filter_bits = self.probes = 0
        self._footer_at = max(file.size - FOOTER_BYTES, 0)
        self.footer = self._read_footer(name)
        if self.footer is not None and self._parts_fit(self.footer):
            footer = self.footer
            self.bloom = self._part(footer.filter_offset, footer.index_offset, "filter", self._decode_filter)
            self.index = self._part(footer.index_offset, footer.index_end, "index", decode_index)
            self._read_time_index(footer, name)
        if self.index is not None:
            self._check_index(self.index)

    @property
    def false_positive_rate(self) -> float:
        """The theoretical false positive rate of the Bloom filter. Source: FORMATS.md, "Table"."""
        if self.footer is None or not self.filter_bits:
            return 0.0
        return float((1 - exp(-self.probes * self.footer.entries / self.filter_bits)) ** self.probes)

    def blocks(self) -> Iterator[Block]:
        """Yield the data blocks in order, including unreadable ones."""
        if self.index is None or self.footer is None:
            return
        entries = tombstones = false_negatives = 0
        is_intact = True
        low: bytes | None = None
        for number in range(len(self.index.separators)):
            block = self._block(self.index, number)
            yield block
            if not block.keys:
                is_intact = False
            else:
                self._check_keys(self.index, block, low)
                self._check_sections(block)
                entries += len(block.keys)
                tombstones += block.tombstones
                false_negatives += self._count_false_negatives(block.keys)
            low = self.index.separators[number]
        if false_negatives:
            self.damage.append(
                Damage(self.footer.filter_offset, f"the filter omits {false_negatives} of the table's keys")
            )
        if is_intact and (entries, tombstones) != (self.footer.entries, self.footer.tombstones):
            claimed = f"{self.footer.entries} entries with {self.footer.tombstones} removals"
            self._at_footer(f"the footer says {claimed}, the blocks have {entries} with {tombstones}")

    def _read_footer(self, name: str) -> Footer | None:
        meta = self._meta
        if meta is not None and meta.size_bytes != self._file.size:
            self._at_footer(f"the manifest says {meta.size_bytes} bytes, the file has {self._file.size}")
        try:
            footer = decode_footer(self._read(self._footer_at, self._footer_at + FOOTER_BYTES))
        except FormatError as error:
            self._at_footer(f"the table's footer {error}; the blocks cannot be located without it")
            return None
        if table_number(name) not in (None, footer.number):
            self._at_footer(f"the footer belongs to table {footer.number}")
        if meta is not None:
            claimed = (meta.entries, meta.tombstones, meta.lsn)
            if claimed != (footer.entries, footer.tombstones, footer.lsn):
                self._at_footer("entries, removals and LSN in the footer are not those that the manifest names")
        return footer

    def _read(self, begin: int, end: int) -> bytes:
        try:
            return self._file.read(begin, end - begin)
        except CorruptionError as error:
            raise FormatError("cannot be read from the disk") from error

    def _parts_fit(self, footer: Footer) -> bool:
        fits = footer.filter_offset <= footer.index_offset <= footer.index_end <= self._footer_at
        if not fits:
            self._at_footer("the footer's offsets are not in order")
        return fits

    def _part[Part](self, begin: int, end: int, noun: str, decode: Callable[[bytes], Part]) -> Part | None:
        try:
            return decode(decode_stored(self._read(begin, end)))
        except ValueError as error:
            self.damage.append(Damage(begin, f"the table's {noun} {error}"))
            return None

    def _decode_filter(self, data: bytes) -> Filter:
        bloom = Filter.decode(data)
        self.probes = int.from_bytes(data[:PROBES_BYTES], "little")
        self.filter_bits = 8 * (len(data) - PROBES_BYTES)
        return bloom

    def _read_time_index(self, footer: Footer, name: str) -> None:
        try:
            if (directory := read_directory(self._file, footer, name)) is None:
                return
            self.sections = {section.head: section for section in directory}
            for section in directory:
                deaths, writes = read_section(self._file, section, name)
                summary = min(deaths, default=None), max(writes, default=None)
                if summary != (section.earliest_death_ms, section.newest_write_ms):
                    self.damage.append(Damage(section.offset, "the time index differs from its directory"))
        except CorruptionError as error:
            self.damage.append(Damage(error.offset, error.message))

    def _check_sections(self, block: Block) -> None:
        if self.sections is None:
            return
        for head, _, _ in partitions_of(block.keys):
            section = self.sections.get(head)
            if section is None or not 0 <= block.number - section.first_block < section.blocks:
                self._at_block(block, f"the time index omits its keys of {engine_key_text(head)}")

    def _check_index(self, index: Index) -> None:
        assert self.footer is not None
        at = self.footer.index_offset
        if index.bounds[-1] != self.footer.filter_offset:
            problem = f"the blocks end at byte {index.bounds[-1]}, the filter begins at {self.footer.filter_offset}"
            self.damage.append(Damage(at, problem))
        if not index.separators:
            self.damage.append(Damage(at, "the index has no block"))
        if any(low >= high for low, high in pairwise(index.separators)):
            self.damage.append(Damage(at, "the index's separators do not ascend"))
        meta = self._meta
        if meta is not None and (meta.first_key, meta.last_key) != (index.first_key, index.last_key):
            self.damage.append(Damage(at, "first and last key are not those that the manifest names"))

    def _block(self, index: Index, number: int) -> Block:
        begin, end = index.bounds[number], index.bounds[number + 1]
        try:
            data = self._read(begin, end)
            block = decode_stored(data)
            keys, records = _decoded(block)
        except FormatError as error:
            self.damage.append(Damage(begin, f"block {number} {error}"))
            return Block(number, begin, end - begin, "damaged", 0, (), ())
        return Block(number, begin, end - begin, _COMPRESSION_NAMES[stored_as(data)], len(block), keys, records)

    def _check_keys(self, index: Index, block: Block, low: bytes | None) -> None:
        keys, number = block.keys, block.number
        wrong = next((after for before, after in pairwise(keys) if before >= after), None)
        if wrong is not None:
            self._at_block(block, f"the keys do not ascend at {engine_key_text(wrong, _KEY_CHARACTERS)}")
        if keys[-1] > index.separators[number] or (low is not None and keys[0] <= low):
            self._at_block(block, "it holds keys outside its range in the index")
        if number == 0 and keys[0] != index.first_key:
            self._at_block(block, "its first key is not the one in the index")
        if number == len(index.separators) - 1 and keys[-1] != index.last_key:
            self._at_block(block, "its last key is not the one in the index")

    def _count_false_negatives(self, keys: Sequence[bytes]) -> int:
        if self.bloom is None:
            return 0
        bloom = self.bloom.bloom
        return sum(hash_key(key) not in bloom for key in keys)

    def _at_block(self, block: Block, problem: str) -> None:
        self.damage.append(Damage(block.offset, f"block {block.number}: {problem}"))

    def _at_footer(self, problem: str) -> None:
        self.damage.append(Damage(self._footer_at, problem))


def _decoded(block: bytes) -> tuple[list[bytes], list[bytes]]:
    """Decode a block that has a valid checksum but may be malformed because of a bug in the writer.

    Raises:
        FormatError: The block is malformed.
    """
    try:
        keys, records = DataBlock(block).entries()
    except (struct_error, ValueError, IndexError) as error:
        raise FormatError(f"has a valid checksum but is malformed: {error}") from error
    if not keys:
        raise FormatError("has no entries")
    return keys, records
