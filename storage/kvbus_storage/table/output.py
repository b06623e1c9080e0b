"""The output stage of background jobs, which writes sorted entries as tables of limited size.

Tables are also split at the guards.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from kvbus.errors import CorruptionError
from kvbus.ports.disk import Disk
from kvbus.ports.engine import RecordTimes
from kvbus.ports.worker import keep_on
from kvbus_storage.merge import Chunk
from kvbus_storage.table.compression import Compression
from kvbus_storage.table.format import table_name
from kvbus_storage.table.writer import LONG_SYNC_BYTES, TableMeta, TableWriter

_MAX_TOMBSTONES = 16_384
"""The approximate limit on tombstones per table. A table with more tombstones costs more to compact."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputPlan:
    """The settings for writing a sequence of tables, which are numbered consecutively from ``first_number``.

    A new table is started at each key in the sorted ``guards``. A new table is also started when the current one has
    ``table_bytes`` of keys and records, or many tombstones.

    ``lsn`` is the log sequence number of the newest batch that the tables may contain. The file is fsynced after about
    every ``sync_bytes``. ``give_way`` is called between blocks, to let other processes use the CPU. ``times`` has
    the functions for the time index, by keyspace number.
    """

    first_number: int
    lsn: int
    guards: Sequence[bytes]
    table_bytes: int
    block_bytes: int
    compression: Compression
    sync_bytes: int = LONG_SYNC_BYTES
    give_way: Callable[[], object] = keep_on
    times: Mapping[int, RecordTimes] = field(default_factory=dict[int, RecordTimes])


def write_tables(disk: Disk, chunks: Iterable[Chunk], plan: OutputPlan) -> list[TableMeta]:
    """Write the sorted ``chunks`` as tables, and make the files and their directory entries durable.

    Raises:
        OSError: The disk is full or has failed. The partial output has been deleted as far as possible.
    """
    output = _Output(disk, plan)
    try:
        for keys, records in chunks:
            output.add(keys, records)
        output.finish_table()
        if output.tables:
            disk.sync_folder()
    except OSError, CorruptionError:
        output.remove_output()
        raise
    finally:
        output.close()
    return output.tables


class _Output:
    def __init__(self, disk: Disk, plan: OutputPlan) -> None:
        self._disk = disk
        self._plan = plan
        self._writer: TableWriter | None = None
        self.tables: list[TableMeta] = []
        # The guard before which the open table must end.
        self._guard: bytes | None = None

    def add(self, keys: list[bytes], records: list[bytes]) -> None:
        begin = 0
        while begin < len(keys):
            if self._writer is not None and self._is_complete(keys[begin]):
                self.finish_table()
            if self._writer is None:
                self._open(keys[begin])
            end = len(keys) if self._guard is None else bisect_left(keys, self._guard, begin)
            assert self._writer is not None
            if (size_bytes := sum(map(len, records[begin:end]))) > self._plan.table_bytes:
                # A full disk frees space one table at a time, so large records must not make a table much larger.
                end = begin + max((end - begin) * self._plan.table_bytes // (2 * size_bytes), 1)
            self._writer.add(keys[begin:end], records[begin:end])
            begin = end

    def finish_table(self) -> None:
        if self._writer is not None:
            self.tables.append(self._writer.finish(self._plan.lsn))
            self._writer = None

    def remove_output(self) -> None:
        count = len(self.tables) + (self._writer is not None)
        for number in range(self._plan.first_number, self._plan.first_number + count):
            with suppress(OSError):
                self._disk.remove(table_name(number))

    def close(self) -> None:
        if self._writer is not None:
            self._writer.abandon()

    def _is_complete(self, key: bytes) -> bool:
        assert self._writer is not None
        is_full = self._writer.data_bytes >= self._plan.table_bytes or self._writer.tombstones >= _MAX_TOMBSTONES
        return is_full or (self._guard is not None and key >= self._guard)

    def _open(self, key: bytes) -> None:
        plan = self._plan
        next_guard = bisect_right(plan.guards, key)
        self._guard = plan.guards[next_guard] if next_guard < len(plan.guards) else None
        self._writer = TableWriter(
            self._disk,
            plan.first_number + len(self.tables),
            block_bytes=plan.block_bytes,
            compression=plan.compression,
            sync_bytes=plan.sync_bytes,
            give_way=plan.give_way,
            times=plan.times,
        )
