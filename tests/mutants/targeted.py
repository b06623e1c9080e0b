"""Mutants that were designed with knowledge of the implementation."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from kvbus.core import commit_waiters, quorum
from kvbus.core.tick import Effects
from kvbus.core.types import Lsn, NodeIndex
from kvbus.identity.node_file import IdentityFile, NodeIdentity
from kvbus.sim.disk import MemoryDisk, MemoryFile
from kvbus_modes.ap import frames
from kvbus_modes.ap.batch import Batch
from kvbus_modes.ap.coordinator import write_batch
from kvbus_modes.ap.repair.tombstone_gc import TombstoneCollector
from kvbus_modes.ap.versions import siblings
from kvbus_modes.ap.versions.context import Context, join_all
from kvbus_modes.ap.versions.record import assemble, spans
from kvbus_storage.log import commit_log
from kvbus_storage.log import recovery as log_recovery
from kvbus_storage.sync_queue import SyncQueue
from tests.mutants.planting import Mutant, override_method, replace_function, replace_method


def lost_dot() -> None:
    """The joined context of a record omits the dot of one sibling."""
    original = siblings._joined

    def joined(record: bytes, chosen: Sequence[siblings.Span] | None = None) -> Context:
        found = spans(record) if chosen is None else chosen
        if len(found) < 2:
            return original(record, chosen)
        contexts = [record[span.context_begin : span.value_begin] for span in found]
        return join_all(map(Context.from_bytes, contexts), [span.dot for span in found[1:]])

    replace_function(original, joined)


def vector_in_reply() -> None:
    """A put returns the vector clock of the whole record, so its client can delete versions that it never saw."""
    original = siblings._coordinate_any

    def coordinate_any(*given: Any) -> tuple[bytes, bytes]:
        record, _ = original(*given)
        return record, siblings._joined(record).to_bytes()

    replace_function(original, coordinate_any)


def skipped_sync() -> None:
    """The commit log reports that it is synced without calling fsync."""

    def sync(self: commit_log.CommitLog) -> None:
        self._synced_end = self._end

    replace_method(commit_log.CommitLog, "_sync_file", sync)
    original = SyncQueue.submit

    def submit(self: SyncQueue, fsync: Callable[[], None], done: Callable[[], None]) -> None:
        is_commit = isinstance(getattr(fsync, "__self__", None), MemoryFile)
        original(self, (lambda: None) if is_commit else fsync, done)

    replace_method(SyncQueue, "submit", submit)


def w_counted_wrong() -> None:
    """A quorum is met with one node fewer than required."""

    def met_by(self: quorum.Requirement, answered: int) -> bool:
        return all((answered & mask).bit_count() >= max(1, count - 1) for mask, count in self.clauses)

    replace_method(quorum.Requirement, "met_by", met_by)


def replay_skipped() -> None:
    """Recovery does not replay the last segment of the commit log."""
    original = log_recovery._replay_segment

    def replay(disk: Any, segment: int, known_end: int | None, last_lsn: int, sink: Any) -> tuple[int, int, bytes]:
        return original(disk, segment, known_end, last_lsn, sink if known_end is not None else lambda *columns: None)

    replace_function(original, replay)


def epoch_reused() -> None:
    """After a crash, a node reuses its previous incarnation and therefore its previous epochs."""
    original = IdentityFile.start

    def start(self: IdentityFile, *given: Any, **options: Any) -> NodeIdentity:
        identity = original(self, *given, **options)
        again = replace(identity, incarnation=identity.incarnation - 1)
        self.save(replace(again, epoch_range_start=None))
        return again

    replace_method(IdentityFile, "start", start)


def failed_index_acknowledged() -> None:
    """An acknowledgement covers the whole batch, including the records that the replica could not store."""
    original = frames.decode_ack

    def decode_ack(*given: Any) -> tuple[tuple[int, ...], dict[bytes, bytes]]:
        return (), original(*given)[1]

    replace_function(original, decode_ack)


def promised_before_durable() -> None:
    """Actions that must wait for the commit log run immediately."""

    def when_durable(self: commit_waiters.CommitWaiters, lsn: int, act: commit_waiters.Durable) -> None:
        act(True, 0.0, Effects())
        self._waiting.append((Lsn(lsn), act))

    replace_method(commit_waiters.CommitWaiters, "when_durable", when_durable)


def own_copy_counted_twice() -> None:
    """A write that the coordinator has stored also counts as stored by the next replica."""
    original = Batch.mark_answered

    def take_answer(self: Batch, node: Any) -> bool:
        taken = original(self, node)
        if taken and isinstance(self, write_batch.WriteBatch):
            self.answered |= self.awaited & -self.awaited
        return taken

    replace_method(Batch, "mark_answered", take_answer)
    # Disable the assertion, so that the history checkers must find the bug.
    replace_method(Batch, "check_invariants", lambda self: None)


def sibling_dropped() -> None:
    """A merge of two records keeps only the two newest siblings."""
    original = assemble

    def newest(parts: Sequence[bytes]) -> bytes:
        return original(parts[-2:])

    replace_function(original, newest)


def recovered_tail_unsynced() -> None:
    """A restarted node relies on log records that the previous process had not synced."""

    def sync(self: MemoryDisk, path: str) -> None:
        return

    replace_method(MemoryDisk, "sync", sync)


def collected_by_timer() -> None:
    """Each node purges tombstones after the grace period without consulting the other nodes."""

    def others(self: TombstoneCollector) -> list[NodeIndex]:
        return []

    override_method(TombstoneCollector, "_others", others)


MUTANTS = [
    Mutant("recovered-tail-unsynced", "recovery does not fsync the log tail", recovered_tail_unsynced),
    Mutant("lost-dot", "a record's context omits a sibling's dot", lost_dot),
    Mutant("vector-in-reply", "a put returns the whole record's vector clock", vector_in_reply),
    Mutant("skipped-sync", "the log is never synced", skipped_sync),
    Mutant("w-counted-wrong", "a quorum needs one node fewer than W or R", w_counted_wrong),
    Mutant("replay-skipped", "recovery skips the last log segment", replay_skipped),
    Mutant("epoch-reused", "a node reuses its epochs after a crash", epoch_reused),
    Mutant("failed-index-acknowledged", "an ack hides the operations that failed", failed_index_acknowledged),
    Mutant("promised-before-durable", "replies do not wait for the commit log", promised_before_durable),
    Mutant("own-copy-counted-twice", "W counts one node twice", own_copy_counted_twice),
    Mutant(
        "collected-by-timer",
        "tombstones are purged without asking other nodes",
        collected_by_timer,
        test="tests/sim/ap/test_tombstone_gc.py::test_nothing_is_collected_while_a_member_is_down_and_stats_name_it",
    ),
    Mutant("sibling-dropped", "a merge keeps only two siblings", sibling_dropped),
]
