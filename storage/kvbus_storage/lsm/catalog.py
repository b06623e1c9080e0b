"""The set of live tables and the manifest that records it, like LevelDB's ``VersionSet``."""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from errno import EIO
from functools import partial
from weakref import finalize

from kvbus.errors import CorruptionError
from kvbus.ports.disk import Disk
from kvbus.ports.engine import Pairs
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.format_error import FormatError
from kvbus_storage.lsm.levels import FilterStats, Levels, Run
from kvbus_storage.lsm.manifest import Manifest, combine_edits, make_current, read_manifest, write_manifest
from kvbus_storage.lsm.manifest_format import AddedTable, VersionEdit, manifest_name, marker_name
from kvbus_storage.sync_queue import SyncQueue
from kvbus_storage.table.cache import BlockCache
from kvbus_storage.table.format import table_name, table_number
from kvbus_storage.table.table import CorruptTable, open_table, open_table_or_placeholder
from kvbus_storage.table.writer import TableMeta

logger = logging.getLogger(__name__)

_MANIFEST_BYTES = 1 << 20
"""The minimum size at which the manifest is replaced by a new one that holds only the current state.

If twice the manifest's initial size is larger than this value, the manifest is replaced at that larger size instead.
"""


class Catalog:
    """The live tables, all open. Use :func:`open_catalog` to create one.

    ``base`` is the oldest live log segment, and ``flushed_lsn`` is the newest LSN in the tables. ``applied`` maps each
    Raft group to the index of the last entry whose writes are in the tables.

    If ``sync_queue`` is set, edits are fsynced in the background. ``is_syncing`` is true until the last edit is
    durable, and no obsolete file may be deleted during that time.
    """

    def __init__(self, disk: Disk, cache: BlockCache, manifest: int, state: VersionEdit) -> None:
        self._disk = disk
        self._cache = cache
        self._number = manifest
        self._manifest: Manifest | None = None
        self._roll_at_bytes = _MANIFEST_BYTES
        self._marker: str | None = None
        self.sync_queue: SyncQueue | None = None
        self.is_syncing = False
        # The number of edits that were written again after their background fsync had found the disk full.
        self.rewritten_edits = 0
        assert state.base is not None
        assert state.flushed_lsn is not None
        self.base = state.base
        self.flushed_lsn = state.flushed_lsn
        self.applied = dict(state.applied)
        # Files that are no longer live and have no readers. Recovery deletes any that remain after a restart.
        self.obsolete_files: list[str] = []
        # The numbers of tables that are no longer live but still have readers.
        self._pinned_tables: dict[int, None] = {}
        tables = [(each.level, each.run, open_table_or_placeholder(disk, each.meta, cache)) for each in state.added]
        self.levels = Levels().changed(tables, (), state.guards)
        self.delete_ranges(state.deleted_ranges)
        numbers = [table.number for _, _, table in tables] + [run.number for run in self.levels.runs]
        numbers += _table_numbers(disk)
        self._first_new_number = self.next_number = max(numbers, default=0) + 1

    def begin(self) -> None:
        """Start a new manifest for this process, and delete the tables that it does not list.

        Raises:
            OSError: The disk failed.
        """
        try:
            self._roll()
        except OSError as error:
            if not is_out_of_space(error):
                raise
            logger.warning("the disk is too full for a new manifest; the old one remains current")
        self.remove_leftovers()

    def ensure_manifest(self) -> None:
        """Start the new manifest if a full disk prevented that earlier.

        Raises:
            OSError: The disk is full or has failed.
        """
        if self._manifest is None:
            self._roll()

    def install(self, edit: VersionEdit) -> None:
        """Apply a version edit: open its new tables, append it to the manifest and retire the tables that it removes.

        An edit whose new tables replace neither tables nor log segments holds the only copy of their records. Such an
        edit and its sync marker are durable before anybody can read those records.

        Raises:
            CorruptionError: A new table cannot be read. Nothing has changed.
            OSError: The disk is full or has failed. Nothing has changed.
        """
        tables = {table.number: table for table in self.levels.tables()}
        assert tables.keys() >= set(edit.removed), "an edit removes only live tables"
        assert not any(each.meta.number in self._pinned_tables for each in edit.added), "a removed table never returns"
        assert edit.base is None or edit.base >= self.base, "the log base never moves backwards"
        added = [
            (each.level, each.run, tables.get(each.meta.number) or open_table(self._disk, each.meta, self._cache))
            for each in edit.added
        ]
        has_new_tables = any(each.meta.number not in tables for each in edit.added)
        self._write(edit, needs_marker=has_new_tables and not edit.removed and edit.base is None)
        self.levels = self.levels.changed(added, edit.removed, edit.guards)
        self.delete_ranges(edit.deleted_ranges)
        self.applied |= edit.applied
        if edit.base is not None and edit.flushed_lsn is not None:
            self.base, self.flushed_lsn = edit.base, edit.flushed_lsn
        for number in edit.removed:
            # Delete the file only after its last reader has finished, because a reader may have to reopen it.
            self._pinned_tables[number] = None
            finalize(tables[number].file, self._on_table_released, number).atexit = False

    def find_in_new_table(self, meta: TableMeta, keys: list[bytes]) -> Pairs:
        """Return the records that a table has at the sorted ``keys``, before the table is installed.

        Raises:
            CorruptionError: The table cannot be read.
        """
        if not keys:
            return []
        # The table gets its own cache, because it may never be installed.
        table = open_table(self._disk, meta, BlockCache(meta.size_bytes))
        try:
            return list(Levels((Run(0, 0, [table]),)).find_many(keys, FilterStats()).items())
        finally:
            table.close()

    def delete_ranges(self, deleted_ranges: Iterable[tuple[int, bytes, bytes]]) -> None:
        """Apply the range deletions ``(table number, start, end)`` in memory only.

        The commit log or a later manifest edit makes them durable.
        """
        self.levels = self.levels.without(deleted_ranges)

    def data_bytes(self, start: bytes, end: bytes) -> int:
        """Estimate the uncompressed size of a key range from the tables' indexes. Overwritten records count too."""
        return sum(
            table.meta.data_bytes * (table.block_of(end) - table.block_of(start)) // max(1, table.blocks)
            for run in self.levels.runs
            for table in run.overlapping(start, end)
        )

    def allocate_number(self) -> int:
        """Allocate a number that no table or run has used."""
        self.next_number += 1
        return self.next_number - 1

    @property
    def table_bytes(self) -> int:
        """The total size of the live tables."""
        return sum(run.size_bytes for run in self.levels.runs)

    @property
    def has_pinned_tables(self) -> bool:
        """Whether a reader, such as a backup, keeps the files of replaced tables from being deleted."""
        return bool(self._pinned_tables)

    @property
    def corrupt_tables(self) -> list[int]:
        """The numbers of tables that could not be opened."""
        return [table.number for table in self.levels.tables() if isinstance(table, CorruptTable)]

    def remove_leftovers(self) -> None:
        """Delete orphans, which are table files that the manifest does not list.

        Call this only while no job is writing tables. The numbers of orphans are never reused. While any table is
        corrupt, only the orphans that this process wrote are deleted, because an operator may be able to recover data
        from older orphans.

        Raises:
            OSError: The disk is full or has failed. A later call can delete the remaining files.
        """
        self.wait_for_sync()
        referenced = {table.number for table in self.levels.tables()}.union(self._pinned_tables)
        leftovers = [number for number in _table_numbers(self._disk) if number not in referenced]
        if self.corrupt_tables:
            leftovers = [number for number in leftovers if number >= self._first_new_number]
        self.next_number = max([self.next_number, *(number + 1 for number in leftovers)])
        for number in leftovers:
            logger.info("%s is a leftover; removed", table_name(number))
        remove_files(self._disk, [table_name(number) for number in leftovers])

    def wait_for_sync(self) -> None:
        """Block until the last edit is durable.

        Raises:
            OSError: An fsync failed. The engine has stopped.
        """
        if self.is_syncing and self.sync_queue is not None:
            self.sync_queue.drain()

    def close(self) -> None:
        for table in self.levels.tables():
            table.close()
        if self._manifest is not None:
            self._manifest.close()
            self._manifest = None

    def _on_table_released(self, number: int) -> None:
        del self._pinned_tables[number]
        self.obsolete_files.append(table_name(number))

    def _write(self, edit: VersionEdit, *, needs_marker: bool) -> None:
        # Recovery accepts a torn edit only at the end of the manifest, so at most one edit may be unsynced.
        self.wait_for_sync()
        if self._manifest is None or self._manifest.size_bytes >= self._roll_at_bytes:
            self._roll()
        manifest = self._manifest
        assert manifest is not None
        assert not self.is_syncing, "the previous edit is durable"
        size_bytes = manifest.size_bytes
        try:
            manifest.write(edit)
        except OSError as error:
            if is_out_of_space(error):
                self._discard_torn_edit(manifest, size_bytes)
            raise
        try:
            if needs_marker:
                manifest.sync()
                self._write_marker(marker_name(manifest.number, manifest.size_bytes))
            elif self.sync_queue is None:
                manifest.sync()
            else:
                self.is_syncing = True
                self.sync_queue.submit(partial(self._sync_edit, manifest, edit, size_bytes), self._on_synced)
        except OSError as error:
            if is_out_of_space(error):
                self._truncate_manifest(manifest, size_bytes)
            raise

    def _write_marker(self, name: str) -> None:
        self._disk.create(name).close()
        try:
            self._disk.sync_folder()
        except OSError as error:
            # The marker may survive, so the edit must not be truncated as it is on a full disk.
            raise OSError(EIO, f"the fsync of the data directory failed: {error}") from error
        if self._marker is not None:
            # A marker that remains is still true, and the next manifest removes it.
            with suppress(OSError):
                self._disk.remove(self._marker)
        self._marker = name

    def _discard_torn_edit(self, manifest: Manifest, size_bytes: int) -> None:
        try:
            manifest.truncate(size_bytes)
        except OSError as error:
            if not is_out_of_space(error):
                raise
            # Recovery ignores a torn edit at the end of a manifest, so the next edit starts a new manifest.
            self._roll_at_bytes = 0

    def _sync_edit(self, manifest: Manifest, edit: VersionEdit, offset: int) -> None:
        """Fsync the edit at ``offset`` in the syncer's thread. If the disk is full, write the edit once more.

        A second failure stops the engine, because the edit has already been applied in memory.
        """
        try:
            manifest.sync()
        except OSError as error:
            if not is_out_of_space(error):
                raise
            self.rewritten_edits += 1
            logger.warning("a manifest edit failed and will be tried again: %s", error)
            # The kernel may have dropped the edit's pages, so another fsync alone could falsely succeed.
            self._truncate_manifest(manifest, offset)
            manifest.append(edit)

    def _on_synced(self) -> None:
        self.is_syncing = False

    def _truncate_manifest(self, manifest: Manifest, size_bytes: int) -> None:
        try:
            manifest.truncate(size_bytes)
        except OSError as error:
            # Report a fatal error rather than a full disk. An fsync has failed, and it is now unknown whether the
            # manifest contains the edit.
            raise OSError(EIO, f"the end of the manifest is unknown: {error}") from error

    def _roll(self) -> None:
        manifest = write_manifest(self._disk, self._number + 1, self._full_state())
        # Advance the number now, so that a retry cannot overwrite the new manifest. That manifest is complete, and may
        # be the only one left if the next call fails partway.
        self._number += 1
        try:
            make_current(self._disk, self._number)
        except BaseException:
            manifest.close()
            raise
        if self._manifest is not None:
            self._manifest.close()
        self._manifest = manifest
        self._roll_at_bytes = max(_MANIFEST_BYTES, 2 * manifest.size_bytes)

    def _full_state(self) -> VersionEdit:
        return VersionEdit(
            added=[AddedTable(run.level, run.number, table.meta) for run in self.levels.runs for table in run.tables],
            deleted_ranges=[
                (table.number, start, end) for table in self.levels.tables() for start, end in table.deleted_ranges
            ],
            guards=list(self.levels.guards) or None,
            base=self.base,
            flushed_lsn=self.flushed_lsn,
            applied={group: index for group, index in self.applied.items() if index},
        )


def _table_numbers(disk: Disk) -> list[int]:
    return [number for name in disk.list() if (number := table_number(name)) is not None]


def remove_files(disk: Disk, names: Iterable[str]) -> None:
    """Delete files, ignoring those that do not exist."""
    for name in names:
        with suppress(FileNotFoundError):
            disk.remove(name)


def open_catalog(disk: Disk, cache: BlockCache, first_base: Callable[[], int]) -> Catalog:
    """Read the manifest and open its tables.

    If there is no manifest, ``first_base`` supplies the number of the oldest live log segment.

    Raises:
        CorruptionError: The manifest is corrupt or missing, or a table is missing.
        ConfigError: A newer version of kvbus wrote the manifest or a table.
    """
    number, edits = read_manifest(disk)
    try:
        state = combine_edits(edits)
    except FormatError as error:
        raise CorruptionError(f"the manifest {error}", manifest_name(number), 0) from error
    if not edits:
        state.base = first_base()
    return Catalog(disk, cache, number, state)
