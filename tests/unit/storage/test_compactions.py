"""Merging and compaction picking.

The newest state wins, each compaction is bounded, the tables of a run never overlap, and tombstones are dropped last.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from kvbus_storage.lsm.compaction import CompactionTask, InputTable, compact, table_chunks
from kvbus_storage.lsm.compaction_picker import Compaction, CompactionPicker, ManualCompaction
from kvbus_storage.lsm.levels import FilterStats, Levels
from kvbus_storage.lsm.range_deletions import RangeTombstone, ranges_deleted_by
from kvbus_storage.lsm.shape.guards import choose_guards
from kvbus_storage.merge import Chunk, merge
from kvbus_storage.table.cache import BlockCache
from kvbus_storage.table.format import table_name
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.table import Table, open_table, read_footer, read_index
from kvbus_storage.tombstone import TOMBSTONE

pytestmark = pytest.mark.tier("data")


OPTIONS = EngineOptions(level0_runs=2, level1_bytes=4096, level_ratio=2, guard_bytes=2048, table_bytes=1024)
LOWEST, HIGHEST = b"", b"\xff" * 8

Entries = dict[bytes, bytes]

small_runs = st.lists(
    st.dictionaries(st.text("ab", max_size=3).map(str.encode), st.sampled_from((b"1", b"2", TOMBSTONE))), max_size=5
)


@given(small_runs, st.integers(1, 4))
def test_merge_keeps_the_newest_state_of_each_key_in_order(runs: list[Entries], size: int) -> None:
    expected: Entries = {}
    for run in reversed(runs):
        expected.update(run)
    parts = [[*run_chunks(run, size)] for run in runs]
    merged = [pair for keys, records in merge(parts) for pair in zip(keys, records, strict=True)]
    assert merged == sorted(expected.items())
    assert [record is TOMBSTONE for _, record in merged] == [expected[key] is TOMBSTONE for key, _ in merged]


@given(small_runs)
def test_merge_accepts_empty_chunks_and_yields_none(runs: list[Entries]) -> None:
    parts = [[([], []), *run_chunks(run, 2), ([], [])] for run in runs]
    assert all(keys for keys, _ in merge(parts))


def test_merge_reads_lazily() -> None:
    read: list[int] = []

    def run() -> Iterator[Chunk]:
        for number in range(100):
            read.append(number)
            yield [b"%03d" % number], [b""]

    merged = merge([run(), run()])
    next(merged)
    assert len(read) == 2


def run_chunks(entries: Entries, size: int) -> Iterator[Chunk]:
    keys = sorted(entries)
    for begin in range(0, len(keys), size):
        part = keys[begin : begin + size]
        yield part, [entries[key] for key in part]


class Tables:
    """Levels of real in-memory tables, modified in the same way as by an engine."""

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.levels = Levels()
        self._cache = BlockCache(1 << 20)
        self._next = 1

    def write(self, entries: Entries) -> list[Table]:
        metas = write_tables(self.disk, run_chunks(entries, 10), self._plan(0))
        self._next += len(metas) + 1
        return [open_table(self.disk, meta, self._cache) for meta in metas]

    def add(self, level: int, entries: Entries) -> None:
        run = self._next if level == 0 else 0
        self.levels = self.levels.changed([(level, run, table) for table in self.write(entries)], ())

    def compact(self, picked: Compaction) -> None:
        if picked.is_trivial_move:
            self.levels = self.levels.changed([(picked.output_level, 0, picked.tables[0])], ())
        else:
            runs = [
                [InputTable(number=table.number, deleted_ranges=table.deleted_ranges) for table in run]
                for run in picked.runs
            ]
            metas = compact(
                CompactionTask(
                    disk=self.disk,
                    runs=runs,
                    drops_tombstones=picked.drops_tombstones,
                    output=self._plan(picked.output_level),
                )
            )
            self._next += len(metas) + 1
            added = [(picked.output_level, 0, open_table(self.disk, meta, self._cache)) for meta in metas]
            self.levels = self.levels.changed(added, [table.number for table in picked.tables])
        self.levels = self.levels.changed((), (), choose_guards(self.levels, OPTIONS))

    def state(self) -> Entries:
        chunks = merge(self.levels.scan(LOWEST, HIGHEST))
        pairs = [pair for keys, records in chunks for pair in zip(keys, records, strict=True)]
        return {key: record for key, record in pairs if record is not TOMBSTONE}

    def find(self, key: bytes) -> bytes | None:
        found = self.levels.find(key, FilterStats())
        return None if found is TOMBSTONE else found

    def _plan(self, level: int) -> OutputPlan:
        return OutputPlan(
            first_number=self._next,
            lsn=1,
            guards=self.levels.guards if level < 2 else (),
            table_bytes=OPTIONS.table_bytes,
            block_bytes=64,
            compression="none",
        )


def check_levels(levels: Levels) -> None:
    for run in levels.runs:
        assert all(one.last_key < other.first_key for one, other in pairwise(run.tables)), "a run's tables overlap"
    for level in range(1, 7):
        assert len(levels.level(level)) <= 1


@pytest.mark.parametrize("seed", range(3))
def test_random_compactions_preserve_all_data_and_terminate(seed: int) -> None:
    random, tables, picker, expected = Random(seed), Tables(), CompactionPicker(OPTIONS), Entries()
    for step in range(40):
        entries = {
            b"%04d" % random.randrange(2000): random.choice((TOMBSTONE, random.randbytes(30), random.randbytes(30)))
            for _ in range(random.randint(1, 60))
        }
        tables.add(0, entries)
        expected |= entries
        while (picked := picker.pick(tables.levels)) is not None:
            tables.compact(picked)
            check_levels(tables.levels)
        shown = {key: record for key, record in expected.items() if record is not TOMBSTONE}
        if step % 8 == 7:
            assert tables.state() == shown
    for key in expected:
        assert tables.find(key) == shown.get(key)
    assert max(run.level for run in tables.levels.runs) >= 3
    manual = ManualCompaction()
    while (picked := picker.pick(tables.levels, manual=manual)) is not None:
        tables.compact(picked)
    assert tables.state() == shown
    assert len(tables.levels.runs) == 1
    assert sum(table.meta.entries for table in tables.levels.tables()) == len(shown), "no removal is left"


def test_level_0_compaction_covers_the_range_between_two_guards() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    for number in range(20):
        tables.add(0, {b"%04d" % key: b"%04d" % number * 10 for key in range(number % 3, 1000, 10)})
        largest = 0
        while (picked := picker.pick(tables.levels)) is not None:
            largest = max(largest, sum(table.meta.size_bytes for table in picked.tables))
            tables.compact(picked)
    everything = sum(table.meta.size_bytes for table in tables.levels.tables())
    assert len(tables.levels.guards) > 3
    assert everything > 12_000
    assert largest < everything / 2
    assert largest < 4 * (OPTIONS.guard_bytes + 2 * OPTIONS.table_bytes)


@pytest.mark.parametrize("seed", range(5))
def test_level_0_compactions_stay_small_and_correct_when_every_run_has_other_guards(seed: int) -> None:
    random, tables, picker, expected = Random(seed), Tables(), CompactionPicker(OPTIONS), Entries()
    for _ in range(12):
        guards = [b"%04d" % (start + random.randrange(60)) for start in range(50, 1000, 125)]
        tables.levels = tables.levels.changed((), (), guards)
        entries = {b"%04d" % key: random.randbytes(20) for key in random.sample(range(1000), 100)}
        entries |= dict.fromkeys(random.sample(list(entries), 20), TOMBSTONE)
        tables.add(0, entries)
        expected |= entries
    while (picked := picker.pick(tables.levels)) is not None:
        assert picked.output_level > 1 or picked.needed_bytes <= 4 * OPTIONS.level1_bytes
        tables.compact(picked)
        check_levels(tables.levels)
        if picked.output_level == 1:
            assert tables.state() == {key: record for key, record in expected.items() if record is not TOMBSTONE}


@given(small_runs, st.lists(st.text("abc", max_size=3).map(str.encode)), st.booleans())
def test_batched_lookups_agree_with_single_ones(runs: list[Entries], keys: list[bytes], has_deletion: bool) -> None:
    tables, single, batched = Tables(), FilterStats(), FilterStats()
    tables.levels = tables.levels.changed((), (), [b"ab", b"ba"])
    for run in runs:
        tables.add(0, run)
    if has_deletion:
        tables.levels = tables.levels.without((table.number, b"aa", b"b") for table in [*tables.levels.tables()][::2])
    expected = {key: record for key in keys if (record := tables.levels.find(key, single)) is not None}
    assert tables.levels.find_many(sorted(keys), batched) == expected
    assert batched == single


def test_oldest_overlapping_runs_are_compacted_first() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    for number in range(20):
        tables.add(0, {b"a": b"%d" % number, b"%02d" % number: b""})
    taken: list[int] = []
    while (picked := picker.pick(tables.levels)) is not None:
        taken.append(
            sum(
                table.number in {each.number for run in tables.levels.level(0) for each in run.tables}
                for table in picked.tables
            )
        )
        tables.compact(picked)
        assert tables.find(b"a") == b"19"
    assert taken == [8, 8, 4]
    assert tables.state() == {b"a": b"19", **{b"%02d" % number: b"" for number in range(20)}}


def test_tombstone_is_kept_only_if_it_shadows_an_older_state() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(2, {b"a": b"old", b"c": b"old"})
    tables.add(0, {b"a": TOMBSTONE, b"b": b"1"})
    tables.add(0, {b"b": TOMBSTONE})
    picked = picker.pick(tables.levels)
    assert picked is not None
    assert not picked.drops_tombstones
    tables.compact(picked)
    assert tables.state() == {b"c": b"old"}
    manual = ManualCompaction()
    while (picked := picker.pick(tables.levels, manual=manual)) is not None:
        assert not picked.is_trivial_move, "a table with removals is rewritten on its way down"
        tables.compact(picked)
    assert tables.state() == {b"c": b"old"}
    assert sum(table.meta.entries for table in tables.levels.tables()) == 1


def test_many_tombstones_trigger_a_compaction_that_drops_them_and_their_data() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(4, {b"%04d" % key: bytes(30) for key in range(400)})
    tables.add(0, {b"%04d" % key: TOMBSTONE for key in range(0, 400, 8)})
    levels, rewritten = list[int](), 0
    while (picked := picker.pick(tables.levels)) is not None:
        levels.append(picked.output_level)
        rewritten += sum(table.meta.entries for table in picked.tables)
        tables.compact(picked)
    assert (levels[:3], set(levels[3:])) == ([1, 2, 3], {4})
    assert sum(table.meta.entries for table in tables.levels.tables()) == len(tables.state()) == 350
    assert rewritten == 4 * 50 + 400


def test_few_tombstones_trigger_no_compaction() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(1, {b"%04d" % key: bytes(8) for key in range(200)})
    tables.add(0, {b"%04d" % key: TOMBSTONE for key in range(0, 200, 20)})
    assert picker.pick(tables.levels) is None


def test_waiting_tombstones_do_not_make_each_new_one_trigger_a_compaction() -> None:
    tables, picker = Tables(), CompactionPicker(replace(OPTIONS, level1_bytes=1 << 20))
    tables.add(2, {b"%04d" % key: b"" for key in range(1100)})
    tables.add(1, {b"%04d" % key: TOMBSTONE if key % 2 else b"new" for key in range(0, 1100, 11)})
    assert picker.pick(tables.levels) is None
    tables.add(0, {b"0500": TOMBSTONE})
    assert picker.pick(tables.levels) is None


def test_tombstones_above_a_corrupt_table_are_not_picked_again() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(3, {b"%04d" % key: bytes(30) for key in range(10)})
    damaged = [table.number for table in tables.levels.tables()]
    tables.add(0, {b"%04d" % key: TOMBSTONE for key in range(10)})
    for level in (1, 2):
        picked = picker.pick(tables.levels, damaged)
        assert picked is not None
        assert (picked.output_level, picked.drops_tombstones) == (level, False)
        tables.compact(picked)
    assert picker.pick(tables.levels, damaged) is None
    assert tables.state() == {}


def test_tombstone_tables_are_split_to_bound_their_overlap_with_deeper_levels() -> None:
    tables = Tables()
    plan = OutputPlan(first_number=1, lsn=1, guards=(), table_bytes=1 << 23, block_bytes=4096, compression="none")
    metas = write_tables(tables.disk, run_chunks({b"%06d" % key: TOMBSTONE for key in range(60_000)}, 4096), plan)
    assert [meta.tombstones for meta in metas] == [16_384, 16_384, 16_384, 60_000 - 3 * 16_384]


def test_table_chunk_uses_little_memory_at_any_compression_ratio() -> None:
    disk = MemoryDisk()
    plan = OutputPlan(first_number=1, lsn=1, guards=(), table_bytes=1 << 26, block_bytes=4096, compression="zstd")
    write_tables(disk, [([b"%04d" % key for key in range(1000)], [bytes(10_000)] * 1000)], plan)
    file = disk.open(table_name(1))
    index = read_index(file, read_footer(file, "it"), "it")
    parts = [sum(map(len, records)) for _, records in table_chunks(file, index, "it")]
    assert sum(parts) == 10_000_000
    assert max(parts) <= 1_000_000


def test_table_without_overlap_moves_down_without_being_read() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(0, {b"a": b"1"})
    before, manual = tables.disk.list(), ManualCompaction()
    picked = picker.pick(tables.levels, manual=manual)
    assert picked is not None
    assert (picked.is_trivial_move, picked.output_level) == (True, 1)
    tables.compact(picked)
    assert (tables.disk.list(), [run.level for run in tables.levels.runs]) == (before, [1])
    assert picker.pick(tables.levels, manual=manual) is None


def test_manual_compaction_finishes_under_continuous_writes() -> None:
    tables, picker, random, manual = Tables(), CompactionPicker(OPTIONS), Random(1), ManualCompaction()
    for level in (0, 1, 2, 3):
        tables.add(level, {b"%04d" % key: bytes(30) for key in range(level, 2000, 20)})
    removed = {b"%04d" % key: TOMBSTONE for key in range(3, 2000, 20)}
    tables.add(0, removed)
    compactions = 0
    while (picked := picker.pick(tables.levels, manual=manual)) is not None:
        tables.compact(picked)
        compactions += 1
        assert compactions < 200
        if compactions % 2:
            key = b"%04d" % random.randrange(2000)
            tables.add(0, {key: b"new"})
            removed.pop(key, None)
    assert tables.levels.level(0), "what came last stays where it is"
    assert not any(map(tables.find, removed))


def test_every_table_of_an_oversized_level_is_eventually_compacted() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(1, {b"%04d" % key: bytes(30) for key in range(400)})
    first_keys = [table.first_key for table in tables.levels.level(1)[0].tables]
    taken: list[bytes] = []
    for _ in first_keys:
        picked = picker.pick(tables.levels)
        assert picked is not None
        taken += [table.first_key for table in picked.runs[0]]
    assert sorted(taken) == first_keys


def test_hidden_range_is_omitted_from_compaction_output() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    tables.add(0, {b"%d" % key: b"old" for key in range(10)})
    numbers = [table.number for table in tables.levels.tables()]
    ranges = ((b"2", b"5"), (b"4", b"7"))
    tables.levels = tables.levels.without([(number, start, end) for number in numbers for start, end in ranges])
    tables.add(0, {b"3": b"new"})
    picked = picker.pick(tables.levels)
    assert picked is not None
    tables.compact(picked)
    assert sorted(tables.state()) == [b"0", b"1", b"3", b"7", b"8", b"9"]
    assert sum(table.meta.entries for table in tables.levels.tables()) == 6


def test_guards_split_level_1_into_pieces_of_about_the_configured_size() -> None:
    tables = Tables()
    tables.add(1, {b"%04d" % key: bytes(30) for key in range(1000)})
    options = replace(OPTIONS, guard_bytes=5000, level1_bytes=50_000)
    guards = choose_guards(tables.levels, options)
    tables.levels = tables.levels.changed((), (), guards)
    assert choose_guards(tables.levels, options) == guards
    size = sum(table.meta.size_bytes for table in tables.levels.tables())
    assert size / 8000 < len(guards) + 1 < size / 4000


def test_guards_of_ranges_that_are_no_longer_written_are_removed() -> None:
    tables, picker = Tables(), CompactionPicker(OPTIONS)
    for number in range(60):
        tables.add(0, {b"%06d" % key: bytes(30) for key in range(number * 100, number * 100 + 100)})
        while (picked := picker.pick(tables.levels)) is not None:
            tables.compact(picked)
    assert len(tables.levels.guards) <= 4 * OPTIONS.level1_bytes // OPTIONS.guard_bytes


def test_drops_that_do_not_overlap_a_table_are_not_recorded_for_it() -> None:
    tables = Tables()
    tables.add(1, {b"c": b"1", b"d": b"2"})
    (meta,) = [table.meta for table in tables.levels.tables()]
    drops = [RangeTombstone(meta.lsn + 1, start, end) for start, end in ((b"a", b"c"), (b"d", b"e"), (b"d0", b"e"))]
    assert ranges_deleted_by(drops, [meta]) == [(meta.number, b"d", b"e")]
