"""The flush job, which builds tables from closed log segments.

The job runs in the worker process, so it reads the segment files instead of the node's memtable.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from kvbus.errors import CorruptionError
from kvbus.ports.disk import Disk
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import HEADER_BYTES, Kind, LogRecord, segment_name
from kvbus_storage.log.payload import (
    APPLIED_HEAD_BYTES,
    decode_batch_keys,
    decode_batch_records,
    decode_entries,
    decode_keys,
    decode_range,
)
from kvbus_storage.log.reader import read_records, read_records_reversed
from kvbus_storage.log.references import Reference, decode_references
from kvbus_storage.merge import Chunk
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.writer import TableMeta
from kvbus_storage.tombstone import TOMBSTONE

_CHUNK_KEYS = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class FlushTask:
    """The arguments of a flush job. ``segments`` lists each closed segment's number and end offset, in order.

    ``deleted_ranges`` lists the key ranges that later segments have durably deleted. The output omits them.
    """

    disk: Disk
    segments: Sequence[tuple[int, int]]
    output: OutputPlan
    deleted_ranges: Sequence[tuple[bytes, bytes]] = ()


def flush(task: FlushTask) -> list[TableMeta]:
    """Write the contents of the segments as tables.

    Raises:
        CorruptionError: A segment is corrupt.
        OSError: The disk is full or has failed.
    """
    latest = LatestRecords(task.deleted_ranges)
    for segment, end in reversed(task.segments):
        _read(task.disk, segment, end, latest, task.output.give_way)
    return write_tables(task.disk, in_chunks(latest.records), task.output)


def in_chunks(records: dict[bytes, bytes]) -> Iterator[Chunk]:
    """Yield the items of ``records`` in chunks, in key order."""
    keys = sorted(records)
    for begin in range(0, len(keys), _CHUNK_KEYS):
        part = keys[begin : begin + _CHUNK_KEYS]
        yield part, list(map(records.__getitem__, part))


class LatestRecords:
    """Collects the latest record of each key from log records that are supplied newest first.

    Reading in this order lets the flush skip overwritten records. ``unresolved`` has the references whose Raft entry
    has not been supplied yet, by the entry's group and index.
    """

    def __init__(self, deleted_ranges: Sequence[tuple[bytes, bytes]] = ()) -> None:
        self.records: dict[bytes, bytes] = {}
        self.unresolved: dict[tuple[int, int], dict[bytes, Reference]] = {}
        self._deleted_ranges = list(deleted_ranges)

    def add(self, record: LogRecord) -> None:
        """Add a log record, which must be older than all records added so far.

        Raises:
            FormatError: The payload does not match the record type.
        """
        if record.kind == Kind.RECORD:
            self._add_batch(record.payload, 0)
        elif record.kind == Kind.APPLIED:
            self._add_batch(record.payload, APPLIED_HEAD_BYTES)
        elif record.kind == Kind.APPLIED_REFS:
            self._add_references(record.payload)
        elif record.kind == Kind.RAFT_ENTRY and self.unresolved:
            self._resolve(record.payload)
        elif record.kind == Kind.PURGE:
            self.records.update(dict.fromkeys(self._not_superseded(decode_keys(record.payload)), TOMBSTONE))
        elif record.kind == Kind.DROP_RANGE:
            self._deleted_ranges.append(decode_range(record.payload))

    def _add_batch(self, payload: bytes, at: int) -> None:
        keys, records_at = decode_batch_keys(payload, at)
        if not self._deleted_ranges and self.records.keys().isdisjoint(keys):
            self.records.update(zip(keys, decode_batch_records(payload, records_at, len(keys)), strict=True))
            return
        current = self._not_superseded(keys)
        if current:
            records = decode_batch_records(payload, records_at, len(keys))
            # If a key appears twice in a batch, its last record wins.
            self.records.update(pair for pair in zip(keys, records, strict=True) if pair[0] in current)

    def _add_references(self, payload: bytes) -> None:
        group, _, keys, references = decode_references(payload)
        latest = dict(zip(keys, references, strict=True))
        for key in self._not_superseded(keys):
            reference = latest[key]
            self.records[key] = reference.start
            if reference.length:
                self.unresolved.setdefault((group, reference.entry_index), {})[key] = reference

    def _resolve(self, payload: bytes) -> None:
        group, first, _, entries = decode_entries(payload)
        for index, entry in enumerate(entries, first):
            for key, reference in self.unresolved.pop((group, index), {}).items():
                self.records[key] = reference.resolve(entry)

    def _not_superseded(self, keys: list[bytes]) -> set[bytes]:
        """Return the ``keys`` that no newer log record has overwritten or deleted."""
        current = set(keys).difference(self.records)
        for start, end in self._deleted_ranges:
            if not current:
                break
            current = {key for key in current if not start <= key < end}
        return current


def _read(disk: Disk, segment: int, end: int, latest: LatestRecords, give_way: Callable[[], object]) -> None:
    name = segment_name(segment)
    file = disk.open(name)
    at = end
    try:
        for record in read_records_reversed(file, segment, end, give_way):
            at = record.offset
            latest.add(record)
            give_way()
        if at != HEADER_BYTES:
            at = max((record.end for record in read_records(file, segment, end)), default=HEADER_BYTES)
            raise CorruptionError("the record fails its check in a sealed segment", name, at)
        if latest.unresolved:
            raise FormatError("a record refers to a Raft entry that its segment lacks")
    except FormatError as error:
        raise CorruptionError(str(error), name, at) from error
    finally:
        file.close()
