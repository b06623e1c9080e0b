"""The scheduler of an engine's background jobs, such as flushes and compactions.

The worker runs one job at a time, and flushes take priority over compactions::

    idle ──submit──▶ busy ──result──▶ append a manifest edit, then delete the old files ──▶ idle
                       └────error──▶ delete the partial output; the next poll retries

If a flush finds the disk full or leaves level 0 very deep, a file deletion and a compaction precede the next flush.
Otherwise, flushes could keep these jobs from ever freeing space. If level 0 still grows, compactions continue until the
frozen memtables are as large as one flush may be.

The batches of sorted loads take turns with flushes, and precede compactions. They count towards the backlog that slows
writers down.

A compaction starts only if its output fits on the disk. If none fits, or the disk is nearing its reserve, single tables
are rewritten without their garbage (:mod:`.reclamation`). Tables with much garbage are also rewritten
when no compaction is due.

If the engine's fsyncs run in the background, a result is installed only while no fsync is in flight, and the next job
starts only when the manifest edit is durable. :meth:`Maintenance.resume_after_sync` continues this work after each
fsync.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from math import inf

from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.disk import Disk
from kvbus.ports.engine import Pairs, RecordTimes
from kvbus.ports.loading_engine import Batch, Loaded
from kvbus.ports.worker import Worker, keep_on
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import segment_name
from kvbus_storage.lsm.catalog import Catalog, remove_files
from kvbus_storage.lsm.compaction import CompactionTask, InputTable, compact
from kvbus_storage.lsm.compaction_picker import Compaction, CompactionPicker, ManualCompaction
from kvbus_storage.lsm.corrupt_tables import CorruptTableRewriter
from kvbus_storage.lsm.drop_space import DropSpace
from kvbus_storage.lsm.flush import FlushTask, flush, in_chunks
from kvbus_storage.lsm.garbage_samples import GarbageSamples
from kvbus_storage.lsm.ingestion import (
    FIRST_LOAD_LEVEL,
    Ingestion,
    IngestTask,
    LoadTask,
    ingest,
    load,
    place,
)
from kvbus_storage.lsm.installation import Installer
from kvbus_storage.lsm.manifest_format import AddedTable, VersionEdit
from kvbus_storage.lsm.memtables import FrozenMemtable, Memtables
from kvbus_storage.lsm.obsolete_files import Sweeper, SweepTask, sweep
from kvbus_storage.lsm.quota_reclamation import QuotaReclaimer
from kvbus_storage.lsm.range_deletions import RangeTombstone, ranges_deleted_by
from kvbus_storage.lsm.reclamation import Reclaimer, RoutineReclaimer, min_garbage_share
from kvbus_storage.lsm.shape.guards import guards_in
from kvbus_storage.lsm.throttling import Throttle, WriteLimit
from kvbus_storage.options import MANY_TOMBSTONES, EngineOptions
from kvbus_storage.raft_log import SegmentRaftLog
from kvbus_storage.table.format import table_number
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.table import Table
from kvbus_storage.table.writer import LONG_SYNC_BYTES, SHORT_SYNC_BYTES, TableMeta
from kvbus_storage.tombstone import TOMBSTONE

logger = logging.getLogger(__name__)

_MOVES_PER_EDIT = 16
_BURST_GAP_SECONDS = 90.0
_JOINT_FLUSH_BYTES = 32 << 20
"""Frozen memtables up to this total size are flushed as one run, so that a backlog does not deepen level 0."""

Outcome = list[TableMeta] | Exception


class _Job(Enum):
    """A kind of job that can take its turn before a flush."""

    SWEEP = auto()
    COMPACTION = auto()
    LOAD = auto()


class _Postponed(Enum):
    """Work that waits for an fsync in flight."""

    GUARDS = auto()
    """Update the keys at which tables are split."""
    REMOVAL = auto()
    """Remove the tables whose keys are all deleted."""
    NEXT_JOB = auto()


class Maintenance:
    """Submits background jobs and installs their results, to bound memory use and the depth of level 0.

    ``range_tombstones`` lists the range deletions that have not been flushed yet.
    """

    def __init__(
        self,
        disk: Disk,
        options: EngineOptions,
        worker: Worker,
        log: CommitLog,
        memtables: Memtables,
        catalog: Catalog,
        raft: SegmentRaftLog,
        *,
        clock: Callable[[], float],
    ) -> None:
        self._disk = disk
        self._worker = worker
        self._log = log
        self._memtables = memtables
        self._catalog = catalog
        self._raft_log = raft
        self._picker = CompactionPicker(options)
        samples = GarbageSamples()
        self._reclaimer = Reclaimer(samples)
        self._routine_reclaimer = RoutineReclaimer(samples, clock)
        self.quota_reclaimer = QuotaReclaimer(clock)
        self._clock = clock
        self._submitted_at = 0.0
        self._tombstones_flushed_at = -inf
        self._flush_awaited_since = inf
        self._compacting_tables: frozenset[int] = frozenset()
        # The numbers of unreadable tables, which compaction skips.
        self._corrupt_tables = dict.fromkeys(catalog.corrupt_tables)
        self._corrupt_table_rewriter = CorruptTableRewriter()
        self._ingestions: deque[Ingestion] = deque()
        self._loads: deque[Batch] = deque()
        self._sweeper = Sweeper(disk, log, catalog)
        self.manual_compaction: ManualCompaction | None = None
        self.throttle = Throttle(options, clock)
        # The part of the memory budget that the node's requests are using.
        self.lent_bytes = 0
        self.range_tombstones: list[RangeTombstone] = []
        self._installer = Installer(log, catalog, self.throttle)
        # ``_deferred`` handles a finished job's result once no fsync is in flight. ``begin_commit`` starts a background
        # commit, and is None if the engine does not fsync in the background.
        self._deferred: Callable[[], None] | None = None
        self.begin_commit: Callable[[], None] | None = None
        self._postponed: set[_Postponed] = set()
        # The jobs that each get one turn before the next flush, in this order.
        self._before_flush: deque[_Job] = deque()
        self._flushes_out_of_space = 0
        # The functions for the time index of new tables, by keyspace number.
        self.record_times: dict[int, RecordTimes] = {}
        self.flushes = self.compactions = 0
        self.flushed_bytes = self.compacted_bytes = self.loaded_bytes = 0
        self.flush_seconds = self.compaction_seconds = 0.0
        self.drop_space = DropSpace(disk, catalog, log.reserve)
        # Whether a full disk may have kept tables whose keys are all deleted, also before a restart.
        self._has_deleted_tables = True
        log.count_pending_bytes = self._pending_bytes
        self.measure_space()

    @property
    def failures(self) -> int:
        """The number of jobs and edits that have failed."""
        return self._installer.failures + self._catalog.rewritten_edits

    @property
    def flush_wait_seconds(self) -> float:
        """How long frozen memtables have been waiting without any flush being completed."""
        return max(0.0, self._clock() - self._flush_awaited_since)

    @property
    def has_work(self) -> bool:
        """Whether a job is running or being installed, or a flush, a sweep or a manual compaction is waiting."""
        is_running = self._installer.is_busy or self._catalog.is_syncing or self._log.is_rotating
        return bool(is_running or self._memtables.frozen or self._catalog.obsolete_files or self.manual_compaction)

    @property
    def depth(self) -> int:
        """The maximum number of overlapping runs in level 0."""
        return self._picker.depth(self._catalog.levels)

    @property
    def write_limit(self) -> WriteLimit:
        """The current rate of writes and its reason. Low disk space counts only while space is being freed."""
        # While level 0 is deep, its compactions take the place of rewrites.
        if self._log.reserve.is_low and (self._reclaimer.is_freeing or self.throttle.is_far_behind):
            return self.throttle.write_limit(self._log.reserve.room_bytes)
        return self.throttle.backlog_limit

    def measure_space(self) -> None:
        """Update the disk reserve."""
        self._log.measure_space(self._catalog.table_bytes + self._log.tail.log_bytes + self._raft_log.archive_bytes)
        self.drop_space.update()

    def _pending_bytes(self) -> tuple[int, int]:
        """Return the space for the largest flush, and for the copy, the record and the table of unapplied entries."""
        flush_bytes = max(memtable.data_bytes for memtable in self._memtables.newest_first())
        return flush_bytes, 3 * self._raft_log.unapplied_bytes()

    def update_throttle(self) -> None:
        """Update the write throttle from the backlog, and stall writes if frozen memtables exhaust their budget."""
        frozen_bytes, max_bytes = self._memtables.frozen_bytes, self._log.options.max_frozen_bytes
        waiting = len(self._memtables.frozen)
        self._flush_awaited_since = min(self._flush_awaited_since, self._clock()) if waiting else inf
        if self._loads:
            waiting += sum(map(_size_bytes, self._loads)) // self._log.options.table_bytes
        self.throttle.update(waiting, self._depth_to_compact, frozen_bytes / (max_bytes - self.lent_bytes))
        # Reject writes at the limit. Throttling alone cannot bound memory, because the worker may hang indefinitely.
        self._log.stall(frozen_bytes >= max_bytes)

    @property
    def corrupt_table_count(self) -> int:
        """The number of tables in which a read has failed, or that compaction skips because they are unreadable."""
        tables = self._catalog.levels.tables()
        return sum(1 for table in tables if table.corrupt_offsets or table.number in self._corrupt_tables)

    def resume_after_sync(self) -> None:
        """Continue the work that waited for background fsyncs. Call this only when no fsync is in flight."""
        if not self._postponed and self._deferred is None:
            return
        if self._take_postponed(_Postponed.GUARDS):
            self._postponed.add(_Postponed.NEXT_JOB)
            self._installer.attempt(self._installer.update_guards)
        if self._take_postponed(_Postponed.REMOVAL):
            self._remove_deleted_tables()
        if self._deferred is not None and not self._catalog.is_syncing:
            deferred, self._deferred = self._deferred, None
            deferred()
        if not self._catalog.is_syncing and self._take_postponed(_Postponed.NEXT_JOB):
            self._start_next_job()

    def _take_postponed(self, work: _Postponed) -> bool:
        """Return whether ``work`` was postponed, and leave it to the caller."""
        was_postponed = work in self._postponed
        self._postponed.discard(work)
        return was_postponed

    def flush_next(self) -> bool:
        """Start flushing the oldest frozen memtables if the worker is idle, and return whether a flush started."""
        if not self._memtables.frozen or not self._can_submit():
            return False
        if self._log.reserve.is_low and _Job.SWEEP not in self._before_flush:
            self._before_flush.appendleft(_Job.SWEEP)
        while self._before_flush:
            if self._take_turn(self._before_flush.popleft()):
                return False
        oldest = self._memtables.oldest_frozen(self._joint_flush_bytes())
        frozen = oldest[-1]
        if frozen.segments[-1][0] == self._log.segment and not self._log.ensure_segment():
            # The disk has no space for the next segment, so the flush must wait. A flush deletes the memtable's
            # segment, which is allowed only if the next segment exists.
            self._installer.failures += 1
            self._flushes_out_of_space += 1
            return False
        segments = [segment for each in oldest for segment in each.segments]
        task = FlushTask(
            disk=self._disk,
            segments=segments,
            output=self._output(frozen.lsn, level=0),
            deleted_ranges=[(each.start, each.end) for each in self.range_tombstones if each.lsn > frozen.lsn],
        )
        self._submit(flush, task, partial(self._prepare_flush_install, frozen))
        self._before_flush.append(_Job.LOAD)
        return True

    def _take_turn(self, job: _Job) -> bool:
        """Start a job of this kind if there is one, and return whether the flush must wait."""
        match job:
            case _Job.SWEEP:
                return self._sweep_next()
            case _Job.COMPACTION:
                # Picking a compaction may edit the manifest without starting a job.
                return self._compact_next() or not self._can_submit()
            case _Job.LOAD:
                return self._load_next()

    def _plan_next_flush(self, *, frees_space_first: bool) -> None:
        """Decide whether a sweep and a compaction precede the next flush. A load keeps its turn."""
        jobs = [_Job.SWEEP, _Job.COMPACTION] if frees_space_first else []
        self._before_flush = deque(jobs + [job for job in self._before_flush if job is _Job.LOAD])

    def _joint_flush_bytes(self) -> int:
        reserve = self._log.reserve
        # If the oldest memtable does not fit, every second attempt includes the newer ones, which may delete its keys.
        if self._flushes_out_of_space and self._flushes_out_of_space % 2 == 0:
            return self._memtables.frozen_bytes + 1
        # On a full disk, the smallest flush is the most likely to succeed and to free a segment.
        if reserve.is_low or self._flushes_out_of_space:
            return 0
        return min(_JOINT_FLUSH_BYTES, reserve.size_bytes // 2 or _JOINT_FLUSH_BYTES)

    def start_next_non_flush(self) -> bool:
        """Start a job other than a flush if the worker is idle, and return whether one started."""
        if self._has_deleted_tables and self.throttle.may_start_job():
            self._remove_deleted_tables()
        if self._sweep_next() or self._ingest_next() or self._load_next():
            return True
        return not self._memtables.frozen and self._compact_next()

    def _compact_next(self) -> bool:
        if not self._can_submit() or not self.throttle.may_compact(self._depth_to_compact):
            return False
        compaction = self._pick()
        if compaction is None:
            return False
        # The output will omit the deleted ranges, so the range deletions that are still in the log need not apply to
        # it. A range deletion applies only to tables with a lower LSN, so give the output an LSN at least as high as
        # theirs.
        lsns = [tombstone.lsn for tombstone in self.range_tombstones if tombstone.lsn <= self._log.synced_lsn]
        lsns += [table.meta.lsn for table in compaction.tables]
        task = CompactionTask(
            disk=self._disk,
            runs=_inputs(compaction.runs),
            newer_runs=_inputs(compaction.newer_runs),
            older_keys=compaction.older_keys,
            drops_tombstones=compaction.drops_tombstones,
            output=self._output(max(lsns), level=compaction.output_level),
        )
        self._compacting_tables = frozenset(table.number for table in compaction.tables)
        if not self._log.reserve.is_reached:
            self.throttle.charge_compaction(sum(table.meta.size_bytes for table in compaction.tables))
        self._submit(compact, task, partial(self._on_compaction_done, task, compaction.output_level, compaction.run))
        return True

    def _pick(self) -> Compaction | None:
        """Return the next compaction or rewrite that fits on the disk."""
        picker, reserve = self._picker, self._log.reserve
        picker.options, picker.max_bytes = self._log.options, self._compaction_room_bytes()
        reclaims = reserve.is_low or picker.lacks_space or self._reclaimer.is_in_pass
        picker.expects_tombstones = not reclaims and self._expects_tombstones()
        # In a deep level 0, one compaction frees the space of many rewrites.
        may_rewrite = not self.throttle.is_compaction_starved(self._depth_to_compact)
        if may_rewrite and (rewrite := self._pick_for_quota(is_urgent=True) or self._pick_repaired()):
            return rewrite
        if picker.lacks_space or (reclaims and may_rewrite):
            room_share = 0 if picker.lacks_space else (reserve.room_bytes or 0) / max(reserve.size_bytes, 1)
            min_share = min_garbage_share(room_share)
            rewrite = self._reclaimer.pick(self._catalog.levels, self._corrupt_tables, picker.max_bytes, min_share)
            if rewrite is not None:
                return rewrite
        compaction = self._pick_compaction()
        is_stuck = compaction is None and picker.lacks_space and reclaims and not self._reclaimer.is_in_pass
        if is_stuck and self.manual_compaction is not None and not self._catalog.is_syncing:
            logger.warning("the manual compaction ended early, because the disk has no space for its next step")
            self._installer.failures += 1
            self.manual_compaction = None
        # Picking a compaction may have edited the manifest, after which no job can start.
        if compaction is None and not reclaims and self._can_submit():
            written_bytes = self.flushed_bytes + self._memtables.data_bytes
            return self._pick_for_quota(is_urgent=False) or self._routine_reclaimer.pick(
                self._catalog.levels, self._corrupt_tables, picker.max_bytes, picker.options, written_bytes
            )
        return compaction

    def _pick_repaired(self) -> Compaction | None:
        return self._corrupt_table_rewriter.pick(self._catalog.levels, self._corrupt_tables, self._picker.max_bytes)

    def _pick_for_quota(self, *, is_urgent: bool) -> Compaction | None:
        levels, max_bytes = self._catalog.levels, self._picker.max_bytes
        return self.quota_reclaimer.pick(levels, self._memtables, self._corrupt_tables, max_bytes, is_urgent=is_urgent)

    def _expects_tombstones(self) -> bool:
        """Return whether many keys are being deleted. Garbage collection deletes in bursts while writes continue."""
        active = self._memtables.active
        is_between_bursts = active.data_bytes > 0 and self._clock() < self._tombstones_flushed_at + _BURST_GAP_SECONDS
        return is_between_bursts or active.tombstones >= MANY_TOMBSTONES

    def _compaction_room_bytes(self) -> float:
        """Return the space that a compaction may use. The rest is for the writes that arrive meanwhile."""
        reserve = self._log.reserve
        if not reserve.size_bytes:
            return inf
        room_bytes = reserve.free_bytes - reserve.size_bytes / 2
        # While a reader pins the inputs, a compaction does not give back the space that it takes.
        return max(room_bytes, 0 if self._catalog.has_pinned_tables else reserve.free_bytes / 2)

    def _pick_compaction(self) -> Compaction | None:
        """Return the next compaction that needs the worker.

        A trivial move only changes a table's level and needs no worker. Such moves are applied here at once, several
        per manifest edit.
        """
        levels, moves = self._catalog.levels, dict[int, AddedTable]()
        while compaction := self._picker.pick(levels, self._corrupt_tables, self.manual_compaction):
            if not compaction.is_trivial_move or len(moves) == _MOVES_PER_EDIT:
                break
            (table,) = compaction.tables
            moves[table.number] = AddedTable(compaction.output_level, 0, table.meta)
            levels = levels.changed([(compaction.output_level, 0, table)], ())
        if moves:
            if self._installer.attempt(partial(self._install, VersionEdit(added=list(moves.values())))) is not None:
                return None
            if self._catalog.is_syncing:
                return None
            # Pick again, because the edit may have changed the guards (the keys at which tables are split).
            compaction = self._picker.pick(self._catalog.levels, self._corrupt_tables, self.manual_compaction)
            if compaction is not None and compaction.is_trivial_move:
                return None
        if compaction is None and not self._picker.lacks_space:
            self.manual_compaction = None
        return compaction

    def _ingest_next(self) -> bool:
        if not self._ingestions or self._memtables.frozen or self.must_flush_first or not self._can_submit():
            return False
        ingestion = self._ingestions.popleft()
        if not ingestion.admit():
            return False
        # The output tables record the newest LSN. Sync the log, so that this LSN is not reused after a power failure.
        self._log.sync()
        task = IngestTask(disk=self._disk, files=ingestion.files, output=self._output(self._log.last_lsn, level=1))
        self._submit(ingest, task, partial(self._on_ingest_done, ingestion))
        return True

    @property
    def must_flush_first(self) -> bool:
        """Whether the active memtable must be flushed before an ingestion, because its tombstones would hide
        new keys.
        """
        active = self._memtables.active
        return active.tombstones > 0 and any(
            active.has_tombstone_in(first, last) for each in self._ingestions for first, last in each.ranges
        )

    def ingest(self, ingestion: Ingestion) -> None:
        """Queue an ingestion, which starts as soon as the worker is available."""
        self._ingestions.append(ingestion)
        self._start_next_job()

    @property
    def load_bytes(self) -> int:
        """The size of a full batch of a sorted load, or 0 while all batches are declined."""
        return 0 if self._log.reserve.is_low or self._log.read_only else self._log.options.load_bytes

    def load(self, batch: Batch) -> None:
        self._loads.append(batch)
        self._load_next()
        self.update_throttle()

    def _load_next(self) -> bool:
        while self._loads and not self._may_load(self._loads[0]):
            self._loads.popleft().done(None)
            self.update_throttle()
        if not self._loads or not self._can_submit():
            return False
        batch = self._loads.popleft()
        if self._log.synced_lsn < batch.after_lsn:
            # With the settings ``interval`` and ``none``, a batch counts as durable before its fsync.
            self._log.sync()
        # Only later range deletions may apply to the tables.
        lsn = max([batch.after_lsn, self._catalog.flushed_lsn, *(each.lsn for each in self.range_tombstones)])
        output = replace(self._output(lsn, level=FIRST_LOAD_LEVEL), sync_bytes=LONG_SYNC_BYTES)
        task = LoadTask(
            disk=self._disk, pages=batch.pages, prefixes=batch.prefixes, summarize=batch.summarize, output=output
        )
        self._submit(load, task, partial(self._on_load_done, batch))
        return True

    def _may_load(self, batch: Batch) -> bool:
        room_bytes = self._log.reserve.room_bytes
        return self.load_bytes > 0 and (room_bytes is None or _size_bytes(batch) < room_bytes) and batch.is_wanted()

    def _on_load_done(self, batch: Batch, outcome: tuple[list[TableMeta], object] | Exception) -> None:
        self._installer.is_busy = False
        if not self._log.running:
            return
        loaded = None
        if isinstance(outcome, Exception):
            self._installer.record_failure("load", outcome)
        elif (hidden := self._install_load(batch, outcome[0])) is None:
            self._installer.remove_leftovers()
        else:
            loaded = Loaded(outcome[1], hidden)
        batch.done(loaded)
        self.update_throttle()
        self._start_next_job()

    def _install_load(self, batch: Batch, metas: list[TableMeta]) -> Pairs | None:
        """Install tables behind the local entries, and return the records that those hide. Return None to decline."""
        # An edit without tables would be an empty manifest record, which recovery cannot read.
        if not metas or self._log.read_only or not batch.is_wanted() or ranges_deleted_by(self.range_tombstones, metas):
            return None
        self._advance_table_number(metas)
        memtables, added = self._memtables.newest_first(), list[AddedTable]()
        hidden: Pairs = []
        try:
            for meta in metas:
                if (placed := place(meta, memtables, self._catalog.levels, self._log.options)) is None:
                    return None
                added.append(AddedTable(placed[0], 0, meta))
                hidden += self._catalog.find_in_new_table(meta, placed[1])
        except CorruptionError:
            # The ordinary writes report the corruption.
            return None
        if self._installer.attempt(partial(self._install, VersionEdit(added=added))) is not None:
            return None
        self.loaded_bytes += sum(meta.size_bytes for meta in metas)
        return hidden

    def flush_recovered(self) -> None:
        """Synchronously flush recovered memtables until at most one frozen memtable remains.

        If the disk runs low, the rest stay in memory.

        Raises:
            OSError: The disk failed.
        """
        while len(frozen_memtables := self._memtables.frozen) > 1 and not self._log.reserve.is_low:
            try:
                self.flush_from_memory(frozen_memtables[-1])
                self.measure_space()
            except FileExistsError as error:
                self._installer.record_failure("flush", error)
            except (OSError, ReadOnly) as error:
                if isinstance(error, OSError) and not is_out_of_space(error):
                    raise
                logger.warning("there is no free space to flush the recovered data; it stays in memory: %s", error)
                self._installer.remove_leftovers()
                return

    def flush_from_memory(self, frozen: FrozenMemtable) -> None:
        """Flush the oldest memtable directly from memory, in this process.

        This is used during recovery and when the log is unreadable.

        Raises:
            OSError: The disk is full or has failed.
        """
        self._catalog.ensure_manifest()
        has_tables = bool(self._catalog.levels.runs)
        records = {key: record for key, record in frozen.memtable.items() if record is not TOMBSTONE or has_tables}
        output = replace(self._output(frozen.lsn, level=0), give_way=keep_on)
        metas = write_tables(self._disk, in_chunks(records), output)
        self._install_flush(frozen, metas)

    def drop(self, tombstone: RangeTombstone) -> None:
        """Apply a logged range deletion, and remove the tables that it covers completely."""
        assert tombstone.lsn <= self._log.synced_lsn, "the manifest is never ahead of the log"
        self.range_tombstones.append(tombstone)
        self._reclaimer.request_pass()
        self._memtables.drop(tombstone.start, tombstone.end)
        self._catalog.delete_ranges(
            ranges_deleted_by([tombstone], [table.meta for table in self._catalog.levels.tables()])
        )
        self._remove_deleted_tables()

    @property
    def _depth_to_compact(self) -> int:
        return self._picker.backlog(self._catalog.levels, self._corrupt_tables)

    def _can_submit(self) -> bool:
        """Return whether the worker can accept a job."""
        if self._catalog.is_syncing or self._log.is_rotating:
            self._postponed.add(_Postponed.NEXT_JOB)
            return False
        is_idle = not self._installer.is_busy and self._log.running and self.throttle.may_start_job()
        return is_idle and self._installer.is_ready()

    def _output(self, lsn: int, *, level: int) -> OutputPlan:
        options = self._log.options
        return OutputPlan(
            first_number=self._catalog.next_number,
            lsn=lsn,
            guards=guards_in(level, self._catalog.levels.guards),
            table_bytes=options.table_bytes if level else options.level0_table_bytes,
            block_bytes=options.block_bytes_in(level, self._catalog.table_bytes),
            compression=options.compression,
            sync_bytes=SHORT_SYNC_BYTES if self.throttle.is_low_impact else LONG_SYNC_BYTES,
            give_way=keep_on if self.throttle.is_far_behind else self._worker.give_way,
            times=dict(self.record_times),
        )

    def _submit[Argument, Result](
        self, job: Callable[[Argument], Result], task: Argument, done: Callable[[Result | Exception], None]
    ) -> None:
        assert not self._installer.is_busy, "the worker runs one job at a time"
        assert not self._catalog.is_syncing, "a job starts only when the last edit is durable"
        self._submitted_at = self._clock()
        self._worker.submit(job, task, partial(self._on_job_done, done))
        self._installer.is_busy = True

    def _on_job_done[Result](self, done: Callable[[Result | Exception], None], outcome: Result | Exception) -> None:
        if self.begin_commit is None or not self._log.running:
            done(outcome)
        else:
            assert self._deferred is None, "the previous job's result has been installed"
            self._deferred = partial(done, outcome)
            self.begin_commit()

    def _prepare_flush_install(self, frozen: FrozenMemtable, outcome: Outcome) -> None:
        """Install a flush's result once the log no longer needs the flushed segments.

        Raft records that are still needed are first copied from those segments, and a background commit makes the
        copies durable. That commit must include all other queued batches too, because an old Raft record is not copied
        if a queued batch supersedes it.
        """
        is_installable = isinstance(outcome, (list, CorruptionError, FileNotFoundError))
        if self.begin_commit is not None and self._log.running and is_installable:
            self._log.queue_carried_over(partial(self._raft_log.carry_over_before, frozen.segments[-1][0] + 1))
            if self._log.queued_bytes:
                self._deferred = partial(self._install_when_durable, frozen, outcome, self._log.applied_lsn)
                return
        self._on_flush_done(frozen, outcome)

    def _install_when_durable(self, frozen: FrozenMemtable, outcome: Outcome, lsn: int) -> None:
        # Wait until the copied Raft records are durable. If the copies were rolled back instead, ``_install_flush``
        # queues and commits them again.
        if self._log.synced_lsn < min(lsn, self._log.applied_lsn):
            self._deferred = partial(self._install_when_durable, frozen, outcome, lsn)
        else:
            self._on_flush_done(frozen, outcome)

    def _on_flush_done(self, frozen: FrozenMemtable, outcome: Outcome) -> None:
        self._installer.is_busy = False
        self.flush_seconds += self._clock() - self._submitted_at
        if not self._log.running:
            return
        failure: Exception | None = None
        if isinstance(outcome, (CorruptionError, FileNotFoundError)):
            logger.error("flushing from memory, because the log is corrupt or missing: %s", outcome)
            self._installer.failures += 1
            self._installer.remove_leftovers()
            if self._installer.is_ready():
                failure = self._installer.attempt(lambda: self.flush_from_memory(self._memtables.frozen[-1]))
        elif isinstance(outcome, Exception):
            failure = outcome
            self._installer.record_failure("flush", outcome)
        elif (failure := self._installer.attempt(lambda: self._install_flush(frozen, outcome))) is None:
            self.throttle.record_flush(sum(meta.size_bytes for meta in outcome))
            is_starved = self.throttle.is_compaction_starved(self._depth_to_compact)
            self._plan_next_flush(frees_space_first=is_starved or self._log.reserve.is_low)
            self._start_next_job()
        if isinstance(failure, ReadOnly) or (isinstance(failure, OSError) and is_out_of_space(failure)):
            self._plan_next_flush(frees_space_first=True)
            self._flushes_out_of_space += 1

    def _on_compaction_done(self, task: CompactionTask, output_level: int, number: int, outcome: Outcome) -> None:
        # The task holds table numbers rather than tables, because a reference to an input table would delay the
        # deletion of the table's file.
        inputs = {each.number: each.deleted_ranges for run in task.runs for each in run}
        self._installer.is_busy = False
        self.compaction_seconds += self._clock() - self._submitted_at
        self._compacting_tables = frozenset()
        if not self._log.running:
            return
        if isinstance(outcome, CorruptionError):
            corrupt = table_number(outcome.path)
            read = {each.number: each.deleted_ranges for run in (*task.runs, *task.newer_runs) for each in run}
            for each in [each for each in read if each == corrupt] or inputs:
                self._corrupt_tables[each] = None
                self._corrupt_table_rewriter.record_failure(each, len(read[each]))
            logger.error("compaction will skip a corrupt table: %s", outcome)
        if isinstance(outcome, Exception):
            self._installer.record_failure("compaction", outcome)
            if isinstance(outcome, OSError) and is_out_of_space(outcome):
                self.throttle.delay_compactions()
            return
        newly_deleted = dict.fromkeys(
            each
            for table in self._catalog.levels.tables()
            if table.number in inputs
            for each in table.deleted_ranges
            if each not in inputs[table.number]
        )
        edit = VersionEdit(
            added=[AddedTable(output_level, number, meta) for meta in outcome],
            removed=list(inputs),
            deleted_ranges=[(meta.number, start, end) for meta in outcome for start, end in newly_deleted],
        )
        self._advance_table_number(outcome)
        self.compactions += 1
        self.compacted_bytes += sum(meta.size_bytes for meta in outcome)
        if self._installer.attempt(lambda: self._install(edit)) is None:
            self._remove_deleted_tables()
            if 0 < self._memtables.frozen_bytes < self._joint_flush_bytes():
                self._plan_next_flush(frees_space_first=self.throttle.holds_back_flushes(self._depth_to_compact))
            self._start_next_job()

    def _on_ingest_done(self, ingestion: Ingestion, outcome: Outcome) -> None:
        self._installer.is_busy = False
        if not self._log.running:
            return
        if isinstance(outcome, Exception):
            try:
                self._installer.record_failure("ingestion", outcome)
            finally:
                ingestion.done(outcome)
            return
        self._advance_table_number(outcome)
        run = self._catalog.allocate_number()
        added = [AddedTable(0, run, meta) for meta in outcome]
        edit = VersionEdit(added=added, deleted_ranges=ranges_deleted_by(self.range_tombstones, outcome))
        if (failure := self._installer.attempt(partial(self._install, edit))) is None:
            self._installer.attempt(lambda: remove_files(self._disk, ingestion.files))
        ingestion.done(failure)
        if failure is None:
            self._start_next_job()

    def _start_next_job(self) -> None:
        self.measure_space()
        if not self.flush_next():
            self.start_next_non_flush()

    def _sweep_next(self) -> bool:
        """Have the worker delete obsolete files, because deleting a large file here would block the event loop."""
        if not self._catalog.obsolete_files or not self._can_submit():
            return False
        task = self._sweeper.task(one_by_one=self.throttle.is_low_impact, recycles=not self.throttle.is_far_behind)
        self._submit(sweep, task, partial(self._on_sweep_done, task))
        return True

    def _on_sweep_done(self, task: SweepTask, outcome: bool | Exception) -> None:
        self._installer.is_busy = False
        if not self._log.running:
            return
        if isinstance(outcome, Exception):
            self._catalog.obsolete_files += task.names
            self._installer.record_failure("removing files", outcome)
            return
        self._sweeper.on_done(task, recycles_segments=outcome)
        self._start_next_job()

    def _install_flush(self, frozen: FrozenMemtable, metas: list[TableMeta]) -> None:
        """Replace ``frozen`` and all older memtables with their tables."""
        catalog = self._catalog
        self._advance_table_number(metas)
        run = catalog.allocate_number()
        base = frozen.segments[-1][0] + 1
        assert frozen.lsn <= self._log.synced_lsn, "the manifest is never ahead of the log"
        assert base <= self._log.segment, "the segment that the manifest names as the base exists"
        if self._raft_log.carry_over_before(base):
            self._log.commit_carried_over()
        edit = VersionEdit(
            added=[AddedTable(0, run, meta) for meta in metas],
            deleted_ranges=ranges_deleted_by(
                self.range_tombstones, [*metas, *(table.meta for table in catalog.levels.tables())]
            ),
            base=base,
            flushed_lsn=frozen.lsn,
            applied={**dict.fromkeys(catalog.applied, 0), **frozen.applied},
        )
        first = catalog.base
        self._install(edit)
        while frozen in self._memtables.frozen:
            self._memtables.remove_flushed(self._memtables.frozen[-1])
            self.flushes += 1
        self._flush_awaited_since = inf
        self.update_throttle()
        self.range_tombstones = [tombstone for tombstone in self.range_tombstones if tombstone.lsn > frozen.lsn]
        self._flushes_out_of_space = 0
        self._reclaimer.request_pass()
        self._routine_reclaimer.request_pass()
        self.quota_reclaimer.record_flush()
        if sum(meta.tombstones for meta in metas) >= MANY_TOMBSTONES:
            self._tombstones_flushed_at = self._clock()
        self.flushed_bytes += sum(meta.size_bytes for meta in metas)
        catalog.obsolete_files += map(segment_name, range(first, base))
        self._sweeper.flushed_segment_bytes = frozen.segments[-1][1]
        self._log.forget_segments_before(base)

    def _install(self, edit: VersionEdit) -> None:
        self._installer.install(edit)
        # The installer has updated the guards, unless the edit is still being fsynced.
        self._postponed.discard(_Postponed.GUARDS)
        if self._catalog.is_syncing:
            self._postponed.add(_Postponed.GUARDS)
        self.update_throttle()

    def _remove_deleted_tables(self) -> None:
        """Remove tables whose keys are all deleted, except for those that a running compaction will remove."""
        if self._catalog.is_syncing:
            self._postponed.add(_Postponed.REMOVAL)
            return
        deleted = [table.number for table in self._catalog.levels.tables() if table.is_fully_deleted]
        removable = [number for number in deleted if number not in self._compacting_tables]
        install = partial(self._install, VersionEdit(removed=removable))
        self._has_deleted_tables = bool(removable) and self._installer.attempt(install) is not None
        if self._has_deleted_tables:
            with self.drop_space.released():
                self._has_deleted_tables = self._installer.attempt(install) is not None

    def _advance_table_number(self, metas: list[TableMeta]) -> None:
        if metas:
            self._catalog.next_number = metas[-1].number + 1


def _size_bytes(batch: Batch) -> int:
    return sum(map(len, batch.pages))


def _inputs(runs: Sequence[Sequence[Table]]) -> list[list[InputTable]]:
    return [[InputTable(number=table.number, deleted_ranges=table.deleted_ranges) for table in run] for run in runs]
