"""``drop.reserve``, which holds the disk space that a range deletion needs before it can free any.

A table's file may be deleted only after a log record and a manifest edit have been written. Without this file, a
dropped keyspace would keep its space on a disk that has no free block.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress

from kvbus.ports.disk import Disk
from kvbus.store.disk_reserve import DiskReserve
from kvbus.store.reserved_file import ReservedFile
from kvbus_storage.lsm.catalog import Catalog

_NAME = "drop.reserve"
_RECORD_BYTES = 32 << 10
"""The space for the blocks of a new log segment and of the records."""
_BYTES_PER_TABLE = 192
"""An upper estimate of a table's entry and its deleted ranges in a manifest, without the table's first and last key."""
_SPARE_FACTOR = 4
"""The file grows only if the free space is this multiple of its size, so that it takes no space from urgent writes."""


class DropSpace:
    """Keeps enough space for a whole manifest, because the edit may have to start a new one."""

    def __init__(self, disk: Disk, catalog: Catalog, reserve: DiskReserve) -> None:
        self._file = ReservedFile(disk, _NAME, is_durable=False)
        self._catalog, self._reserve = catalog, reserve
        # The number of tables for which the file is large enough, or -1 if it is incomplete.
        self._tables = -1

    def update(self) -> None:
        """Let the file grow with the number of tables."""
        tables = sum(len(run.tables) for run in self._catalog.levels.runs)
        if tables > self._tables and self._reserve.free_bytes > _SPARE_FACTOR * self._needed_bytes():
            self._refill()

    @contextmanager
    def released(self) -> Generator[None]:
        """Release the space for the writes in the block, and take back what they leave."""
        # If the file cannot be deleted, the writes report the state of the disk.
        with suppress(OSError):
            self._file.release()
        try:
            yield
        finally:
            if self._reserve.size_bytes:
                self._refill()

    def _refill(self) -> None:
        is_complete = self._file.reserve(self._needed_bytes())
        self._tables = sum(len(run.tables) for run in self._catalog.levels.runs) if is_complete else -1
        self._reserve.has_drop_space = True

    def _needed_bytes(self) -> int:
        tables = self._catalog.levels.tables()
        return _RECORD_BYTES + sum(_BYTES_PER_TABLE + len(each.first_key) + len(each.last_key) for each in tables)
