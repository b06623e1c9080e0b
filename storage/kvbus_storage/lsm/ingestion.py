"""The jobs that write tables whose records have not passed through the log.

An *ingestion* verifies every block of external table files and rewrites them as engine tables. A *sorted load* writes
the pages of a transfer as tables. See :mod:`kvbus.store.sorted_load` for its contract.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise
from operator import lt

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, after_partition
from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Disk
from kvbus.ports.loading_engine import Summarize
from kvbus.store.sorted_load import unpack_page
from kvbus_storage.lsm.compaction import table_chunks
from kvbus_storage.lsm.levels import LEVELS, Levels
from kvbus_storage.memtable import Memtable
from kvbus_storage.merge import Chunk
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.table import read_footer, read_index
from kvbus_storage.table.writer import TableMeta

FIRST_LOAD_LEVEL = 2
"""The highest level that receives loaded tables. The levels above it are left to the writes of clients."""
_MAX_LOCAL_KEYS = 4096
"""A table is declined if its key range has more local entries, because the event loop looks each of them up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ingestion:
    """A request to ingest ``files``. ``done`` is called with the outcome.

    ``ranges`` has the first and last key of each file. ``is_empty`` returns whether those ranges are empty.
    """

    files: Sequence[str]
    ranges: Sequence[tuple[bytes, bytes]]
    is_empty: Callable[[], bool]
    done: Callable[[Exception | None], object]

    def admit(self) -> bool:
        """Return whether the key ranges are empty. If they are not, or cannot be read, fail the request."""
        try:
            if self.is_empty():
                return True
            raise ConfigError(f"{', '.join(self.files)}: there are keys in their range; drop the range first")
        except (ConfigError, CorruptionError) as error:
            self.done(error)
            return False


@dataclass(frozen=True, slots=True, kw_only=True)
class IngestTask:
    """The arguments of an ingestion job. ``files`` lists external, non-overlapping tables in key order."""

    disk: Disk
    files: Sequence[str]
    output: OutputPlan


def ingest(task: IngestTask) -> list[TableMeta]:
    """Rewrite the external files as tables of the engine.

    Raises:
        CorruptionError: A file is corrupt.
        OSError: A file is missing, or the disk is full or has failed.
    """
    return write_tables(task.disk, _chunks(task.disk, task.files), task.output)


def key_range(disk: Disk, name: str) -> tuple[bytes, bytes]:
    """Return the first and last key of a table file.

    Raises:
        CorruptionError: The footer or the index is corrupt.
        FileNotFoundError: The file does not exist.
    """
    with closing(disk.open(name)) as file:
        index = read_index(file, read_footer(file, name), name)
    return index.first_key, index.last_key


def _chunks(disk: Disk, names: Sequence[str]) -> Iterator[Chunk]:
    last = b""
    for name in names:
        with closing(disk.open(name)) as file:
            for keys, records in table_chunks(file, read_index(file, read_footer(file, name), name), name):
                if (last and keys[0] <= last) or any(low >= high for low, high in pairwise(keys)):
                    raise CorruptionError("the keys are not in ascending order", name, 0)
                last = keys[-1]
                yield keys, records


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadTask:
    """The arguments of a load job. See :class:`~kvbus.ports.loading_engine.Batch`."""

    disk: Disk
    pages: Sequence[bytes]
    prefixes: Sequence[bytes]
    summarize: Summarize | None
    output: OutputPlan


def load(task: LoadTask) -> tuple[list[TableMeta], object]:
    """Write the pages as tables, and return the tables and the summary.

    Invalid pages produce no tables. The ordinary writes that replace the load then report the error.

    Raises:
        OSError: The disk is full or has failed.
    """
    prefixes = sorted(task.prefixes)
    try:
        keys, records = _sorted_records(task)
        _check_prefixes(keys, prefixes)
        summary = task.summarize(keys, records) if task.summarize else None
    except ValueError:
        return [], None
    # A table that spanned the keys of other partitions would keep their tables out of its level.
    guards = [high for low, high in pairwise(prefixes) if after_partition(low[:ENGINE_HEAD_BYTES]) < high]
    return write_tables(task.disk, [(keys, records)], replace(task.output, guards=guards)), summary


def _sorted_records(task: LoadTask) -> tuple[list[bytes], list[bytes]]:
    keys: list[bytes] = []
    records: list[bytes] = []
    for more_keys, more_records in map(unpack_page, task.pages):
        keys += more_keys
        records += more_records
        task.output.give_way()
    if all(map(lt, keys, keys[1:])):
        return keys, records
    # A Raft snapshot alternates between keyspaces, and between user keys and receipts.
    latest = dict(zip(keys, records, strict=True))
    keys = sorted(latest)
    return keys, list(map(latest.__getitem__, keys))


def _check_prefixes(keys: list[bytes], prefixes: list[bytes]) -> None:
    at = 0
    for prefix in prefixes:
        if at < len(keys) and keys[at].startswith(prefix):
            at = bisect_left(keys, prefix + AFTER_ALL, at)
    if at < len(keys):
        raise ValueError("a key has none of the prefixes")


def place(
    meta: TableMeta, memtables: Sequence[Memtable], levels: Levels, options: EngineOptions
) -> tuple[int, list[bytes]] | None:
    """Return a level below all local entries in a table's key range, and their sorted keys. Tombstones are entries.

    Return None if there are too many local entries, or if no such level has room for the key range.

    Raises:
        CorruptionError: A local table is corrupt.
    """
    start, end = meta.first_key, meta.last_key + b"\0"
    sources = [(0, memtable.chunks(start, end, reverse=False)) for memtable in memtables]
    sources += [(run.level, run.scan(start, end)) for run in levels.runs]
    local, local_bytes, highest = set[bytes](), 0, FIRST_LOAD_LEVEL
    for level, chunks in sources:
        for keys, records in chunks:
            local.update(keys)
            local_bytes += sum(map(len, records))
            highest = max(highest, level + 1) if keys else highest
            if len(local) > _MAX_LOCAL_KEYS or local_bytes > options.table_bytes:
                return None
    taken = {run.level for run in levels.runs if run.overlapping(meta.first_key, meta.last_key)}
    free, sizes = [level for level in range(highest, LEVELS) if level not in taken], levels.sizes()
    # Prefer the level in which compactions would leave the data. In a deeper one, overwrites would never replace it.
    for level in free:
        target_bytes = options.level1_bytes * options.level_ratio ** (level - 1)
        if level == free[-1] or sizes[level] + meta.size_bytes < target_bytes:
            return level, sorted(local)
    return None
