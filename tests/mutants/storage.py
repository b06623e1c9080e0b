"""Mutants of the LSM engine."""

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

from kvbus.sim.disk import MemoryDisk
from kvbus.store.expiry_spans import ExpirySpans
from kvbus.torture.plan import SWARM
from kvbus_storage.lsm import compaction, compaction_picker, flush
from kvbus_storage.lsm.catalog import Catalog
from kvbus_storage.lsm.compaction_picker import Compaction, CompactionPicker
from kvbus_storage.lsm.levels import Levels
from kvbus_storage.lsm.maintenance import Maintenance
from kvbus_storage.lsm.manifest import Manifest
from kvbus_storage.lsm.manifest_format import VersionEdit
from kvbus_storage.lsm.memtables import Memtables
from kvbus_storage.lsm.row_cache import RowCache
from kvbus_storage.lsm.shape.tiers import Interval
from kvbus_storage.table.bloom import Filter
from kvbus_storage.table.times import TimesBuilder
from kvbus_storage.table.writer import TableMeta, TableWriter
from kvbus_storage.tombstone import TOMBSTONE
from tests.mutants.planting import Mutant, replace_function, replace_method


def manifest_edit_dropped() -> None:
    """Every third edit is not written to the manifest."""
    original = Manifest.write
    edits = 0

    def write(self: Manifest, edit: VersionEdit) -> None:
        nonlocal edits
        edits += 1
        if edits % 3:
            original(self, edit)

    replace_method(Manifest, "write", write)


def bloom_on_half_the_keys() -> None:
    """A table's Bloom filter contains only every second key."""
    original = Filter.of_hashes

    def of_hashes(hashes: Sequence[int]) -> Filter:
        return original(hashes[::2])

    replace_method(Filter, "of_hashes", staticmethod(of_hashes))


def older_record_wins() -> None:
    """If a key is in several runs, a compaction keeps the record from the oldest run."""
    original = compaction.compact

    def compact(task: compaction.CompactionTask) -> list[TableMeta]:
        return original(replace(task, runs=task.runs[::-1]))

    replace_function(original, compact)


def names_not_durable() -> None:
    """The directory is never synced."""
    replace_method(MemoryDisk, "sync_folder", lambda self, folder="": None)


def table_not_synced() -> None:
    """A table is installed without being synced."""
    original = TableWriter.finish

    def finish(self: TableWriter, lsn: int) -> TableMeta:
        self._file = _NeverSynced(self._file)
        return original(self, lsn)

    replace_method(TableWriter, "finish", finish)


class _NeverSynced:
    def __init__(self, file: Any) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def sync(self) -> None:
        """Do nothing."""


def segments_removed_before_the_edit() -> None:
    """A flush removes its log segments before the manifest lists the new tables."""
    original = Catalog.install

    def install(self: Catalog, edit: VersionEdit) -> None:
        for segment in range(self.base, edit.base or 0):
            name = f"log-{segment:08d}"
            if name in self._disk.list():
                self._disk.remove(name)
                self._disk.sync_folder()
        original(self, edit)

    replace_method(Catalog, "install", install)


def frozen_memtable_not_read() -> None:
    """Reads skip the frozen memtables that are waiting to be flushed."""
    replace_method(Memtables, "multi_get", lambda self, keys: self.active.multi_get(keys))


def written_key_stays_cached() -> None:
    """A write does not remove the key's old record from the row cache."""
    replace_method(RowCache, "invalidate", lambda self, keys: None)


def flushed_record_comes_back() -> None:
    """A record moves from a flushed memtable to the row cache even if it has been overwritten since."""

    def drain_flushed(self: Memtables, limit: int) -> dict[bytes, bytes]:
        entries = {} if self.flushed is None else self.flushed.pop_entries(limit)
        if not self.flushed:
            self.flushed = None
        return {key: record for key, record in entries.items() if record is not TOMBSTONE}

    replace_method(Memtables, "drain_flushed", drain_flushed)


def flush_skips_a_segment() -> None:
    """A flush reads only the last of its log segments."""
    original = flush.flush

    def last_only(task: flush.FlushTask) -> list[TableMeta]:
        return original(replace(task, segments=task.segments[-1:]))

    replace_function(original, last_only)


def segment_too_many() -> None:
    """A flush removes the open log segment together with the flushed segments."""
    original = Catalog.install

    def install(self: Catalog, edit: VersionEdit) -> None:
        original(self, edit)
        if edit.base is not None:
            self.obsolete_files.append(f"log-{edit.base:08d}")

    replace_method(Catalog, "install", install)


def input_kept() -> None:
    """A compaction's last input, which is in the output level or in the oldest run, stays in use."""
    original = Maintenance._install

    def install(self: Maintenance, edit: VersionEdit) -> None:
        if edit.base is None:
            edit.removed = edit.removed[:-1]
        original(self, edit)

    replace_method(Maintenance, "_install", install)


def merge_passes_a_level() -> None:
    """A merge into the base omits the levels on its way, whose older records then hide the merged ones."""
    original = CompactionPicker._into_base

    def into_base(self: CompactionPicker, levels: Levels, interval: Interval) -> Compaction:
        runs = tuple(run for run in levels.runs if not 0 < run.level < interval.base)
        return original(self, Levels(runs, levels.guards), interval)

    replace_method(CompactionPicker, "_into_base", into_base)


def merged_run_too_old() -> None:
    """A merge within level 0 puts its output into the oldest run."""
    original = compaction_picker._within_level0

    def within_level0(levels: Levels, interval: Interval, newest_runs: int) -> Compaction:
        return replace(original(levels, interval, newest_runs), run=levels.level(0)[-1].number)

    replace_function(original, within_level0)


def block_not_indexed() -> None:
    """A table's time index claims that no record in the first block of a partition dies."""
    original = TimesBuilder.encode

    def encode(self: TimesBuilder, offset: int) -> bytes:
        for section in self._sections.values():
            section.deaths[0] = inf
        return original(self, offset)

    replace_method(TimesBuilder, "encode", encode)


def write_not_indexed() -> None:
    """The time index ignores new records."""
    replace_method(ExpirySpans, "add", lambda self, key, death_ms: False)


_TIERS_MODEL = "tests/unit/storage/test_tiers.py::test_changing_workloads_match_a_model"
MUTANTS = [
    Mutant("manifest-edit-dropped", "the manifest misses every third edit", manifest_edit_dropped),
    Mutant("bloom-on-half", "a Bloom filter omits every second key", bloom_on_half_the_keys),
    Mutant("older-record-wins", "a compaction keeps the older of two records", older_record_wins),
    Mutant("names-not-durable", "the directory is never synced", names_not_durable),
    Mutant("table-not-synced", "a table is installed without an fsync", table_not_synced),
    Mutant(
        "segments-removed-first",
        "log segments are removed before the manifest edit",
        segments_removed_before_the_edit,
        test="tests/unit/storage/test_lsm_crash.py::test_kill_at_any_step_loses_nothing_that_was_written",
    ),
    Mutant("frozen-not-read", "reads skip frozen memtables", frozen_memtable_not_read),
    Mutant("written-key-stays-cached", "a write does not invalidate the row cache", written_key_stays_cached),
    Mutant("flushed-record-comes-back", "a flushed record hides a newer one", flushed_record_comes_back),
    Mutant("flush-skips-segment", "a flush reads only the last segment", flush_skips_a_segment),
    Mutant("segment-too-many", "a flush removes one log segment too many", segment_too_many),
    Mutant(
        "input-kept",
        "a compaction's last input stays in use",
        input_kept,
        test="tests/unit/storage/test_lsm_model.py::test_long_workload_with_restarts_preserves_all_writes",
    ),
    Mutant("merge-passes-a-level", "a tiered merge passes older records", merge_passes_a_level, test=_TIERS_MODEL),
    Mutant("merged-run-too-old", "a merged run joins the oldest run", merged_run_too_old, test=_TIERS_MODEL),
    Mutant("block-not-indexed", "a table's time index omits a block", block_not_indexed, by=("machine",), theme=SWARM),
    Mutant("write-not-indexed", "the time index omits new records", write_not_indexed, by=("machine",), theme=SWARM),
]
