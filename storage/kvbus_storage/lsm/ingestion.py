"""Ingestion of external table files. The worker verifies every block and rewrites the files as engine tables."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Disk
from kvbus_storage.lsm.compaction import table_chunks
from kvbus_storage.merge import Chunk
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.table import read_footer, read_index
from kvbus_storage.table.writer import TableMeta


@dataclass(frozen=True, slots=True, kw_only=True)
class Ingestion:
    """A request to ingest ``files``. ``done`` is called with the outcome.

    ``ranges`` has the first and last key of each file. ``is_empty`` returns whether those ranges are empty.
    """

    files: Sequence[str]
    ranges: Sequence[tuple[bytes, bytes]]
    is_empty: Callable[[], bool]
    done: Callable[[Exception | None], object]


class IngestionQueue:
    """The queue of ingestion requests that are waiting for the worker."""

    def __init__(self) -> None:
        self._queue: deque[Ingestion] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, ingestion: Ingestion) -> None:
        self._queue.append(ingestion)

    def ranges(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the first and last key of each queued file."""
        for ingestion in self._queue:
            yield from ingestion.ranges

    def pop(self) -> Ingestion | None:
        """Dequeue and return the next request.

        If its key ranges are not empty or cannot be read, fail the request and return None.
        """
        ingestion = self._queue.popleft()
        try:
            if ingestion.is_empty():
                return ingestion
            raise ConfigError(f"{', '.join(ingestion.files)}: there are keys in their range; drop the range first")
        except (ConfigError, CorruptionError) as error:
            ingestion.done(error)
            return None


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
    file = disk.open(name)
    try:
        index = read_index(file, read_footer(file, name), name)
    finally:
        file.close()
    return index.first_key, index.last_key


def _chunks(disk: Disk, names: Sequence[str]) -> Iterator[Chunk]:
    last = b""
    for name in names:
        file = disk.open(name)
        try:
            for keys, records in table_chunks(file, read_index(file, read_footer(file, name), name), name):
                if (last and keys[0] <= last) or any(low >= high for low, high in pairwise(keys)):
                    raise CorruptionError("the keys are not in ascending order", name, 0)
                last = keys[-1]
                yield keys, records
        finally:
            file.close()
