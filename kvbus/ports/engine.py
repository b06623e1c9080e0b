"""The Engine interface: a node's storage engine.

Calls are synchronous, and only the group commit waits for the disk.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol, TypedDict, runtime_checkable

from kvbus.core.types import Lsn
from kvbus.ports.disk import Disk
from kvbus.ports.raft_log import RaftLog
from kvbus.ports.worker import Worker


@dataclass(frozen=True, kw_only=True, slots=True)
class EngineSettings:
    """The engine settings from a node's configuration. An engine ignores those that do not apply to it.

    Attributes:
        sync: When the log is fsynced, from the ``[durability]`` section.
        interval_ms: The fsync interval, from the ``[durability]`` section.
        memory_bytes: The limit on the data held in memory.
        compression: The compression algorithm for tables.
        flush_age_s: The age in seconds at which data in memory is flushed to tables.
        compaction_bytes_s: The limit on compaction reads, in bytes per second.
        max_load_bytes: A limit on the batches of sorted loads, which the simulator sets. The value 0 disables them.
        has_tiny_levels: Whether a few kilobytes should reach every kind of compaction, which the simulator sets.
    """

    sync: Literal["batch", "interval", "none"] = "batch"
    interval_ms: int = 1000
    memory_bytes: int = 256 << 20
    compression: Literal["lz4", "zstd", "none"] = "lz4"
    flush_age_s: float = 3600.0
    compaction_bytes_s: int = 64 << 20
    max_load_bytes: int | None = None
    has_tiny_levels: bool = False


class ReadPath(TypedDict):
    """The structures that a read of one key consults.

    Attributes:
        memtable: ``hit`` or ``miss``, or ``unknown`` if the engine does not report it.
        blooms: The tables whose key range contains the key, each with its Bloom filter's result, ``no`` or ``maybe``.
        sstables: The tables that are read, in the order in which they are read.
    """

    memtable: str
    blooms: list[tuple[str, str]]
    sstables: list[ReadTable]


class ReadTable(TypedDict):
    """One table that a read consults.

    Attributes:
        table: The name of the table.
        level: The table's level.
        block: The data block that is read.
        cached: Whether the block is in the block cache.
        found: Whether the key was found in the block.
    """

    table: str
    level: int
    block: int
    cached: bool
    found: bool


class Snapshot(Protocol):
    """A point-in-time view of an engine. Later writes, range deletions and compactions do not affect it."""

    @property
    def lsn(self) -> Lsn:
        """The log sequence number of the newest batch in the snapshot."""
        ...

    def get(self, key: bytes) -> bytes | None:
        """Return the record for a key, or None if there is none.

        Args:
            key: The engine key.
        """
        ...

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ``(key, record)`` pairs of a key range in key order.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound.
        """
        ...

    def close(self) -> None:
        """Release the snapshot's files. The snapshot cannot be read afterwards."""
        ...


class Engine(Protocol):
    """An ordered map from engine keys to records, with a write-ahead log.

    An engine key is ``space u32 | partition u16 | key``. ``space`` is the keyspace's number. The integers are
    big-endian, so that a partition's data sorts together. Records are opaque bytes, which the engine never merges. When
    the log is replayed, the last entry for a key wins.

    Each batch has a log sequence number (LSN). Reads see a batch as soon as it is applied. A batch survives a crash
    once ``durable_lsn`` has reached its LSN. With the durability setting ``batch``, this includes a power failure. With
    ``interval`` and ``none``, it covers only a crash of the process. An LSN that was not durable may be reused after a
    crash.

    **Failures.** A full disk makes the engine read-only (:class:`~kvbus.errors.ReadOnly`), and reads continue to work.
    Data that the disk cannot read is treated as corrupt. Any ``OSError`` that an engine raises is fatal, and the
    process must exit immediately.
    """

    @property
    def raft_log(self) -> RaftLog:
        """The logs of the Raft groups, which share the engine's commit log and its LSNs."""
        ...

    @property
    def read_only(self) -> bool:
        """Whether the disk was full at the last check. Writes are rejected until space is available again."""
        ...

    @property
    def applied_lsn(self) -> Lsn:
        """The LSN of the newest batch that reads can see. A failed commit resets it to the last logged batch."""
        ...

    @property
    def durable_lsn(self) -> Lsn:
        """The LSN of the newest batch that survives a crash, within the guarantee of the durability setting."""
        ...

    @property
    def recovered_lsn(self) -> Lsn:
        """The LSN of the newest batch that was recovered at start-up."""
        ...

    def get(self, key: bytes) -> bytes | None:
        """Return the record for a key, or None if there is none.

        Args:
            key: The engine key.
        """
        ...

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read several keys.

        Args:
            keys: The engine keys.

        Returns:
            The record for each key, in order, with None for a missing key.
        """
        ...

    def explain(self, key: bytes) -> ReadPath:
        """Trace a read through the current memtables and tables, without changing any cache.

        A real read of a recently read or written record may bypass this path.

        Args:
            key: The engine key.

        Returns:
            The structures that the read consults.

        Raises:
            CorruptionError: The read encountered corrupt data.
        """
        ...

    def apply(
        self,
        keys: Sequence[bytes],
        records: Sequence[bytes],
        encoded: bytes | None = None,
        previous: Sequence[bytes | None] | None = None,
    ) -> Lsn:
        """Store a batch of records and queue it for the log.

        Args:
            keys: The engine keys. If a key appears more than once, its last record wins.
            records: The record for each key.
            encoded: ``pack_column(keys) + pack_column(records)``, if the caller already has it. This saves work.
            previous: The current result of ``multi_get(keys)``, if the caller already has it. This saves work.

        Returns:
            The LSN of the batch.

        Raises:
            ReadOnly: The disk is full. Nothing was stored.
            ValueError: ``keys`` and ``records`` differ in length. Nothing was stored.
        """
        ...

    def commit(self) -> Lsn:
        """Write all queued batches to the log, and fsync it as the durability setting requires.

        Call this method when idle as well. With no queued batches, it performs an fsync that has become due.

        Returns:
            The new ``durable_lsn``.

        Raises:
            ReadOnly: The disk is full. Every batch above ``applied_lsn`` has been rolled back in memory and in the log,
                and does not reappear after a restart.
            OSError: A write or an fsync failed. This is fatal, and the queued batches may or may not be durable.
        """
        ...

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ``(key, record)`` pairs of a key range in key order, as of the time of the call.

        The call itself takes time and memory in proportion to the range (two pointers per entry), so scan one partition
        at a time.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound.
        """
        ...

    def snapshot(self) -> Snapshot:
        """Return a point-in-time view of the data.

        Data in memory may be copied, and files are retained until the snapshot is closed. The snapshot remains readable
        until the engine is closed.
        """
        ...

    def purge(self, keys: Sequence[bytes]) -> Lsn:
        """Remove keys without leaving a tombstone, and queue the removal for the log.

        Args:
            keys: The engine keys.

        Returns:
            The LSN of the removal.

        Raises:
            ReadOnly: The disk is full. Nothing was removed.
        """
        ...

    def drop_range(self, start: bytes, end: bytes) -> Lsn:
        """Remove all keys in a range, and commit. This takes time in proportion to the data in memory.

        The removal is as durable as any other commit. The engine must fsync it only if ``sync`` is ``"batch"``.

        An engine that keeps all data in memory should have the attribute ``has_slow_range_deletions = True``. The node
        then removes a large range with many small calls to :meth:`purge`.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound.

        Returns:
            The LSN of the removal.

        Raises:
            ReadOnly, OSError: See :meth:`commit`. Nothing was removed.
        """
        ...

    def ingest(self, files: Sequence[str], done: Callable[[Exception | None], object]) -> None:
        """Import table files, provided that the engine has no keys in their key ranges.

        The worker verifies every block and rewrites the tables. The files are removed on success and kept on failure.

        Args:
            files: Table files in the data directory. Their key ranges must not overlap, and their names must differ
                from the engine's own file names.
            done: A callback that receives None on success, or else the error. The error is a ``ConfigError`` if a key
                range is not empty.

        Raises:
            CorruptionError: A file's index is corrupt.
            FileNotFoundError: A file does not exist.
            ReadOnly: The disk is full.
        """
        ...

    def when_full(self, act: Callable[[], object]) -> None:
        """Register a callback that signals that memory is full and that :meth:`flush_due` must be called.

        Args:
            act: The callback. It runs during a commit.
        """
        ...

    @property
    def rest_seconds(self) -> float:
        """The time that the engine needs for each 64 KiB of writes, or 0 if their rate is unlimited.

        The node and the other replicas limit clients' writes and incoming transfers to that rate. Reads do not wait.
        """
        ...

    def flush_due(self) -> bool:
        """Commit, and start a background flush if the data in memory is large or old enough.

        Returns:
            Whether a flush was started.

        Raises:
            ReadOnly, OSError: See :meth:`commit`.
        """
        ...

    def flush(self) -> None:
        """Commit, and start flushing all data from memory to disk.

        Raises:
            ReadOnly, OSError: See :meth:`commit`.
        """
        ...

    def compact_due(self) -> bool:
        """Start the most urgent bounded compaction step if one is due, and return whether one was started."""
        ...

    def compact(self) -> None:
        """Start a full compaction. It runs in bounded steps, which :meth:`compact_due` continues."""
        ...

    def stats(self) -> dict[str, int]:
        """Return gauges and counters by name.

        They include ``keys``, ``memtable_bytes``, ``log_bytes``, ``log_segments``, ``commits`` and ``synced_batches``.
        In an engine whose data can exceed memory, ``keys`` counts every stored version of a key.
        """
        ...

    def close(self) -> None:
        """Commit, seal the log and release the files. Afterwards only ``close`` may be called, and it does nothing."""
        ...


class IteratingEngine(Protocol):
    """An optional extension of :class:`Engine` for short range reads. Without it, the node uses ``scan``."""

    def iterate(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ``(key, record)`` pairs of a key range, at a cost in proportion to the pairs that are consumed.

        The iterator is not a point-in-time view. The caller must not use it after the next write or commit.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound, which is greater than ``start``.
            reverse: Whether to yield the pairs in descending key order.
        """
        ...


class ChunkingEngine(Protocol):
    """An optional extension of :class:`Engine` that speeds up the scans of clients."""

    def iterate_chunks(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yield the entries of :meth:`IteratingEngine.iterate`, in the same order, as lists of keys and of records.

        A chunk is not empty, and it should hold only the entries that the engine has to read together.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound, which is greater than ``start``.
            reverse: Whether the keys descend, both within a chunk and from one chunk to the next.
        """
        ...


class TombstoneEngine(Protocol):
    """An optional extension of :class:`Engine`, with which the queries of an index learn to skip deleted entries."""

    def iterate_with_tombstones(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Like :meth:`ChunkingEngine.iterate_chunks`, but give each deleted key that is passed an empty record."""
        ...


class MeasuringEngine(Protocol):
    """An optional extension of :class:`Engine`. Without it, the node does not report the sizes of its keyspaces."""

    def keyspace_bytes(self, spaces: Sequence[int]) -> list[int]:
        """Estimate the stored size of each keyspace. Every scrape calls this, so it must not read the data.

        Args:
            spaces: The keyspaces' numbers.
        """
        ...


@runtime_checkable
class ReclaimingEngine(Protocol):
    """An extension of :class:`Engine` for the node of a ``LocalStore``, whose runs can be too short for any job."""

    def reclaim_space(self) -> Iterator[None]:
        """Flush and compact if the garbage and the log exceed the live data. Yield while a job is in flight."""
        ...


class PartitionedEngine(Protocol):
    """An extension of :class:`MeasuringEngine` in the built-in engines, which omits receipts from the sizes."""

    def set_partitions(self, count: int) -> None:
        """Count only the keys of the first ``count`` partitions. The node calls this before it sets any quota."""
        ...


@runtime_checkable
class QuotaEngine(MeasuringEngine, Protocol):
    """An optional extension of :class:`MeasuringEngine`, without which a node does not enforce keyspace quotas.

    The estimates must include unflushed data, and must not attribute the data of one keyspace to another.
    """

    def set_quotas(self, quotas: Mapping[int, int]) -> None:
        """Remove the garbage of a keyspace promptly when it approaches its quota, until the next call.

        Args:
            quotas: The quotas in bytes, by keyspace number.
        """
        ...


@runtime_checkable
class SyncingEngine(Protocol):
    """An optional extension of :class:`Engine`, with which peers notice that a node's log has lost records."""

    @property
    def synced_lsn(self) -> Lsn:
        """The LSN of the newest batch that survives a power failure, regardless of the durability setting."""
        ...


@runtime_checkable
class SizedEngine(Protocol):
    """An optional extension of :class:`Engine`, with which a node can predict that a replica will not fit."""

    def range_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the tables whose keys all lie between ``start``, inclusive, and ``end``, exclusive."""
        ...


@runtime_checkable
class ForcedRangeDeletion(Protocol):
    """An optional interface of an engine whose range deletions need so little space that they can free a full disk."""

    def force_drop_range(self, start: bytes, end: bytes) -> Lsn:
        """Try :meth:`Engine.drop_range` even if the engine is read-only. It raises the same errors."""
        ...


@runtime_checkable
class LendingEngine(Protocol):
    """An optional extension of :class:`Engine` that can work with less than its memory budget."""

    def lend_memory(self, size_bytes: int) -> None:
        """Leave up to ``size_bytes`` of the budget to the node's requests, until the next call."""
        ...


@runtime_checkable
class SampledEngine(Protocol):
    """An optional extension of :class:`Engine`, with which a follower checks whether a snapshot will fit."""

    def live_bytes(self, ranges: Sequence[tuple[bytes, bytes]]) -> int:
        """Estimate the disk space that the current records in these half-open key ranges need, without garbage."""
        ...


class RecordTimes(NamedTuple):
    """A mode's pure functions that return one Unix time in milliseconds for each of several records.

    The engine's worker calls the functions too, so they must be picklable.

    Attributes:
        deaths: Returns the times from which the records are deleted or expired, with infinity for never.
        writes: Returns the times at which the records were written.
    """

    deaths: Callable[[Sequence[bytes]], Sequence[float]]
    writes: Callable[[Sequence[bytes]], Sequence[float]]


Pairs = list[tuple[bytes, bytes]]
"""A list of ``(key, record)`` pairs."""


class SearchStep(NamedTuple):
    """The result of searching a few dozen records.

    Attributes:
        pairs: The current records that match.
        next_key: The key before which the search has now returned every match.
        examined: All records that the step has read, which determine its cost.
    """

    pairs: Pairs
    next_key: bytes
    examined: Sequence[bytes]


Search = Iterator[SearchStep]
"""A search in key order. The next write or commit invalidates it."""


class IndexingEngine(Protocol):
    """An optional extension of :class:`Engine` that indexes the records on disk by time.

    Modes use it through :class:`kvbus.store.time_index.TimeIndex`, which also works without it. Every current record
    belongs either to :meth:`iterate_unindexed` or to exactly one search. Searches cover only user keys.
    """

    def index_times(self, space: int, times: RecordTimes) -> None:
        """Index a keyspace in the files that are written from now on.

        Args:
            space: The keyspace's number.
            times: The functions for the keyspace's records.
        """
        ...

    def iterate_unindexed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ``(key, record)`` pairs that no search covers, as :meth:`IteratingEngine.iterate` does.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound.
        """
        ...

    def earliest_death_ms(self, head: bytes) -> float:
        """Return a time before which :meth:`search_dead` finds nothing in a partition.

        Args:
            head: The prefix of the partition's engine keys.
        """
        ...

    def search_dead(self, start: bytes, until_ms: float, times: RecordTimes) -> list[Search]:
        """Return searches that together find the dead records of a partition.

        Args:
            start: The inclusive lower bound. The searches stop at the end of its partition.
            until_ms: The latest time of death that matches.
            times: The functions for the partition's records.
        """
        ...

    def search_written(self, start: bytes, end: bytes, since_ms: float, times: RecordTimes) -> list[Search]:
        """Return searches that together find the recently written records of a range.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound, in the same partition.
            since_ms: The earliest time of writing that matches.
            times: The functions for the partition's records.
        """
        ...

    def reset_searches(self) -> None:
        """Forget which records the searches have found to be superseded. A rollback may have restored them."""
        ...


class OpenEngine(Protocol):
    """The function that an engine's package exports to open the engine."""

    def __call__(
        self,
        disk: Disk,
        settings: EngineSettings,
        *,
        worker: Worker,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None = None,
    ) -> Engine:
        """Recover the data on disk and open the engine.

        Args:
            disk: The data directory.
            settings: The engine settings.
            worker: The worker for jobs that would block the caller.
            clock: A function that returns monotonic time in seconds.
            on_sync: A callback that receives the duration of each fsync of the log.

        Returns:
            The open engine.

        Raises:
            CorruptionError: Stored data is corrupt. Nothing was changed.
            ConfigError: A setting is invalid, or a newer version wrote the data.
        """
        ...
