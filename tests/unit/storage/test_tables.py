"""Tables: writing from sorted entries, splitting, point lookups and range scans."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from unittest.mock import Mock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.errors import CorruptionError
from kvbus.ports.engine import RecordTimes
from kvbus.sim.disk import MemoryDisk, MemoryFile
from kvbus_storage.format_error import FormatError
from kvbus_storage.merge import Chunk
from kvbus_storage.table import writer
from kvbus_storage.table.bloom import hash_key
from kvbus_storage.table.cache import BlockCache
from kvbus_storage.table.compression import Compression
from kvbus_storage.table.format import (
    FOOTER_BYTES,
    Footer,
    decode_footer,
    decode_index,
    encode_footer,
    encode_index,
    plain_trailer,
    separator,
    table_name,
    table_number,
)
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.table import Table, open_table
from kvbus_storage.table.writer import SHORT_SYNC_BYTES
from kvbus_storage.tombstone import TOMBSTONE

LOWEST, HIGHEST = b"", b"\xff" * 8


PLAN = OutputPlan(first_number=7, lsn=3, guards=(), table_bytes=1 << 20, block_bytes=100, compression="none")


def chunks(entries: dict[bytes, bytes], size: int) -> list[Chunk]:
    keys = sorted(entries)
    parts = [keys[begin : begin + size] for begin in range(0, len(keys), size)]
    return [(part, [entries[key] for key in part]) for part in parts]


def written(entries: dict[bytes, bytes], size: int = 10, plan: OutputPlan = PLAN) -> tuple[MemoryDisk, list[Table]]:
    disk = MemoryDisk()
    cache = BlockCache(1 << 20)
    metas = write_tables(disk, chunks(entries, size), plan)
    return disk, [open_table(disk, meta, cache) for meta in metas]


def scanned(table: Table, start: bytes = LOWEST, end: bytes = HIGHEST) -> list[tuple[bytes, bytes]]:
    return [pair for keys, records in table.scan(start, end) for pair in zip(keys, records, strict=True)]


def sample(count: int, seed: int = 1) -> dict[bytes, bytes]:
    random = Random(seed)
    return {
        b"k/%d" % random.randrange(10 * count): random.choice((TOMBSTONE, b"", random.randbytes(random.randrange(60))))
        for _ in range(count)
    }


@pytest.mark.parametrize("how", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("block_bytes", [64, 4096])
def test_table_holds_exactly_the_written_entries(how: Compression, block_bytes: int) -> None:
    entries = sample(300)
    _, (table,) = written(entries, plan=replace(PLAN, compression=how, block_bytes=block_bytes))
    assert dict(scanned(table)) == entries
    for number in range(3000):
        key = b"k/%d" % number
        if table.first_key <= key <= table.last_key:
            found, expected = table.find(key), entries.get(key)
            assert (found, found is TOMBSTONE) == (expected, expected is TOMBSTONE)
        if key in entries:
            assert hash_key(key) in table.bloom
    assert (table.first_key, table.last_key) == (min(entries), max(entries))
    assert table.meta.entries == len(entries)
    assert table.meta.tombstones == sum(record is TOMBSTONE for record in entries.values())


@given(st.lists(st.text("abc", max_size=4).map(str.encode), min_size=1, max_size=40, unique=True), st.data())
def test_scan_gives_the_keys_of_a_range_in_order(keys: list[bytes], data: st.DataObject) -> None:
    entries = {key: key for key in keys}
    _, (table,) = written(entries, data.draw(st.integers(1, 9)), replace(PLAN, block_bytes=64))
    bounds = st.text("abc", max_size=4).map(str.encode)
    start, end = data.draw(bounds), data.draw(bounds)
    assert scanned(table, start, end) == [(key, key) for key in sorted(keys) if start <= key < end]
    assert {table.block_of(key) for key in keys} == set(range(table.blocks)), "every block is needed"


def test_blocks_keep_the_target_size_unless_one_entry_is_larger() -> None:
    entries = {b"%03d" % number: bytes(17) for number in range(200)} | {b"100": bytes(900)}
    _, (table,) = written(entries)
    sizes = [sum(map(len, keys + records)) for keys, records in map(table.entries, range(table.blocks))]
    assert sorted(sizes)[-1] == 903
    assert sorted(sizes)[-2] == 100
    assert sum(size == 100 for size in sizes) > len(sizes) - 4


def test_tables_are_split_at_each_guard_and_at_their_size_limit() -> None:
    entries = {b"%03d" % number: bytes(7) for number in range(300)}
    for size in (1, 7, 50, 300):
        _, tables = written(entries, size, replace(PLAN, guards=(b"050", b"1005", b"250"), table_bytes=400))
        for guard in (b"050", b"1005", b"250"):
            assert not [table for table in tables if table.first_key < guard <= table.last_key]
        assert [pair for table in tables for pair in scanned(table)] == sorted(entries.items())
        assert [table.number for table in tables] == list(range(7, 7 + len(tables)))
        # One chunk may push a table over its target size.
        assert max(table.meta.data_bytes for table in tables) <= 400 + 10 * size


def test_tables_and_their_names_are_durable_before_they_are_reported() -> None:
    disk, tables = written(sample(50), plan=replace(PLAN, table_bytes=500))
    image = disk.crash(Random(1))
    for table in tables:
        assert dict(scanned(open_table(image, table.meta, BlockCache(0)))) == dict(scanned(table))


def test_nothing_to_write_writes_nothing() -> None:
    disk, tables = written({})
    assert (disk.list(), tables) == ([], [])


@given(st.binary(max_size=5), st.binary(max_size=5))
def test_separator_lies_between_two_keys_and_is_no_longer_than_the_first(one: bytes, other: bytes) -> None:
    before, after = sorted((one, other))
    if before < after:
        found = separator(before, after)
        assert before <= found < after
        assert len(found) <= len(before)


def test_index_and_footer_round_trip() -> None:
    index = decode_index(encode_index(b"a", b"z", [b"c", b"", b"z"], [10, 0, 5]))
    assert (index.first_key, index.last_key, index.separators) == (b"a", b"z", [b"c", b"", b"z"])
    assert list(index.bounds) == [0, 10, 10, 15]
    footer = Footer(number=1, filter_offset=2, index_offset=3, index_end=4, entries=5, tombstones=6, lsn=(1 << 64) - 1)
    assert decode_footer(encode_footer(footer)) == footer
    assert len(encode_footer(footer)) == FOOTER_BYTES == 72


@pytest.mark.parametrize("cut", [0, 1, 5, 20, 26])
def test_malformed_index_is_rejected(cut: int) -> None:
    data = encode_index(b"a", b"z", [b"c"], [10])
    with pytest.raises(FormatError):
        decode_index(data[:cut])
    with pytest.raises(FormatError):
        decode_index(data + b"\0")


def test_table_with_the_wrong_name_or_size_is_rejected() -> None:
    disk, (table,) = written(sample(20))
    disk.files[table_name(8)] = disk.files[table_name(7)].copy_to(disk)
    for number, extra in ((8, 0), (7, 1), (9, 0)):
        meta = replace(table.meta, number=number, size_bytes=table.meta.size_bytes + extra)
        with pytest.raises(CorruptionError, match=f"table-0000000{number} at byte 0"):
            open_table(disk, meta, BlockCache(0))


def test_hidden_ranges_are_half_open_and_must_overlap_the_table() -> None:
    _, (table,) = written({b"b": b"", b"d": b"", b"f": b""})
    for start, end in ((b"a", b"b"), (b"g", b"z"), (b"f1", b"z")):
        assert table.without(start, end) is table
    hidden = table.without(b"b", b"d").without(b"b", b"d")
    assert (table.deleted_ranges, hidden.deleted_ranges) == ((), ((b"b", b"d"),))
    assert [hidden.is_deleted(key) for key in (b"a", b"b", b"c", b"d", b"f")] == [False, True, True, False, False]


def test_names_of_tables_round_trip() -> None:
    for number in (1, 99_999_999, 123_456_789):
        assert table_number(table_name(number)) == number
    assert [table_number(name) for name in ("table-1", "table-00000001.tmp", "xtable-00000001", "table-")] == [None] * 4
    names = [table_name(number) for number in (1, 2, 10)]
    assert bisect_left(names, table_name(2)) == 1


def large_sample(seed: int) -> dict[bytes, bytes]:
    """Return series of random and of compressible records around a block's size, with tombstones and small ones."""
    random, records = Random(seed), list[bytes]()
    while len(records) < 600:
        size = random.choice((5, 2030, 2047, 3000, 4080, 10_000))
        make = random.choice((random.randbytes, random.randbytes, bytes))
        records += [make(size + random.randrange(4)) for _ in range(random.randrange(1, 40))]
        records += random.choice(([], [TOMBSTONE], [TOMBSTONE] * 3, [b""], [random.randbytes(200_000)]))
    keys = {bytes(5) + bytes([random.randrange(8)]) + random.randbytes(random.randrange(1, 30)) for _ in records}
    return dict(zip(sorted(keys), records, strict=False))


def lengths_of(records: Sequence[bytes]) -> list[float]:
    return [float(len(record)) for record in records]


@pytest.mark.parametrize("how", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("seed", range(6))
def test_bulk_writes_give_the_same_bytes_and_fsyncs(how: Compression, seed: int) -> None:
    entries, times = large_sample(seed), {0: RecordTimes(lengths_of, lengths_of)}
    plan = replace(PLAN, compression=how, block_bytes=4096, sync_bytes=SHORT_SYNC_BYTES, times=times)

    def write() -> tuple[list[bytes], list[int]]:
        with patch.object(MemoryFile, "append", autospec=True, side_effect=MemoryFile.append) as append:
            disk, tables = written(entries, (7, 64, 1000)[seed % 3], plan)
        assert dict(pair for table in tables for pair in scanned(table)) == entries
        # The writer fsyncs after each append.
        appended = [len(call.args[1]) for call in append.call_args_list]
        return [disk.read(table_name(table.number)) for table in tables], appended

    with patch.object(writer, "plain_trailer", wraps=plain_trailer) as bulk_trailer:
        in_bulk = write()
    assert bulk_trailer.call_count > 50
    with patch.object(writer.TableWriter, "_end_of_bulk", return_value=0):
        assert write() == in_bulk


def test_tombstones_that_fill_a_block_stay_tombstones() -> None:
    entries = {b"%070d" % number: TOMBSTONE for number in range(5)}
    _, (table,) = written(entries, plan=replace(PLAN, block_bytes=16))
    assert [table.find(key) is TOMBSTONE for key in entries] == [True] * 5


def test_writer_gives_way_between_large_records() -> None:
    give_way, record = Mock(), Random(1).randbytes(10_000)
    written({b"%03d" % number: record for number in range(100)}, 100, replace(PLAN, give_way=give_way))
    assert give_way.call_count >= 100 * len(record) // (128 << 10)


def test_time_index_has_the_times_of_each_large_record() -> None:
    entries = {bytes(5) + bytes([number // 4, number]): bytes(5000 + number) for number in range(12)}
    _, (table,) = written(entries, 5, replace(PLAN, times={0: RecordTimes(lengths_of, lengths_of)}))
    section = table.section(bytes(5) + b"\1")
    assert section is not None
    assert section.first_block == 4
    assert [list(times) for times in table.read_times(section)] == [[5004, 5005, 5006, 5007]] * 2
