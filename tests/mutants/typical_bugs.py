"""Mutants that model typical programming mistakes and known bugs of other stores."""

from collections.abc import Iterator
from itertools import count
from typing import Any

from kvbus.client.failures import Unreachable
from kvbus.client.machine import timeouts
from kvbus.client.machine.handshake import HELLO_ID
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.core import quorum
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.locator import Located, Locator
from kvbus.core.quorum import Requirement
from kvbus.core.request import Call
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import BatchId, Lsn
from kvbus.ports.disk import ReadFile
from kvbus.wire import client_replies
from kvbus.wire.cbor import decode_map, dumps
from kvbus_modes.ap.coordinator.forwarding import Forwarder
from kvbus_modes.ap.coordinator.reads import ReadBatch, ReadCoordinator
from kvbus_modes.ap.coordinator.scans import ScanCoordinator
from kvbus_modes.ap.mode import ApMode
from kvbus_modes.ap.versions import record as records
from kvbus_modes.ap.versions import siblings
from kvbus_modes.ap.versions.context import Context
from kvbus_modes.ap.versions.record import ONE, ONE_SIBLING, SIBLING, TOMBSTONE, assemble, spans
from kvbus_modes.ap.versions.siblings import EpochLease
from kvbus_storage.log import format as log_format
from kvbus_storage.log import reader as log_reader
from kvbus_storage.memtable import Memtable
from tests.mutants.planting import Mutant, replace_function, replace_method

_CONTEXT_ENTRIES = 4


def demand_as_target() -> None:
    """A strict quorum in a request is treated as a best-effort quorum, like the keyspace's default."""
    original = quorum.requirement

    def requirement(**given: Any) -> Requirement:
        return original(**given)._replace(is_strict=False)

    replace_function(original, requirement)


def columns_cut_askew() -> None:
    """Operations that arrive in one tick for different replica sets receive each other's keys."""
    original = Locator.locate

    def locate(self: Locator, columns: Any) -> list[Located]:
        parts = original(self, columns)
        keys = [key for part in parts for key in part.engine_keys]
        return [part._replace(engine_keys=keys[: len(part.engine_keys)]) for part in parts]

    replace_method(Locator, "locate", locate)


def one_batch_early() -> None:
    """Waiters for the next batch of the commit log are also notified that their batch is durable."""
    original = CommitWaiters.take

    def take(self: CommitWaiters, tick: Tick, out: Effects) -> None:
        tick.persisted = None if tick.persisted is None else Lsn(tick.persisted + 1)
        original(self, tick, out)

    replace_method(CommitWaiters, "take", take)


def answered_before_sync() -> None:
    """A step sends all replies that should wait for its commit."""
    original = ApMode.step

    def step(self: ApMode, tick: Tick, out: Effects) -> None:
        original(self, tick, out)
        take: Any = self._replica.run_commit_callbacks
        waiting = take.__self__._waiting
        while waiting:
            waiting.popleft()[1](True, tick.now, out)

    replace_method(ApMode, "step", step)


def degraded_unsaid() -> None:
    """Replies are never marked as degraded, even if they missed their best-effort quorum."""
    original = client_replies.encode_reply

    def encode_reply(call: Call, reply_bytes: int) -> bytes:
        call.degraded = False
        return original(call, reply_bytes)

    replace_function(original, encode_reply)


def packed_reply_out_of_order() -> None:
    """The results in a batch reply are in order of completion, with the last key first."""
    original = client_replies._fill_batch

    def fill_batch(reply: dict[str, object], call: Call, reply_bytes: int) -> None:
        call.tokens.reverse()
        call.values.reverse()
        original(reply, call, reply_bytes)

    replace_function(original, fill_batch)


def timeout_said_definite() -> None:
    """A timeout is reported as a definite failure. In an old etcd client, a retry then applied a write twice."""
    original = client_replies.error_map
    replace_function(original, lambda error: {**original(error), "definite": True})


def batch_number_reused() -> None:
    """A batch uses the lowest free number, so a late response counts for the batch that now has that number."""

    def new_batch_id(self: ApMode) -> BatchId:
        found = self._coordinator
        taken = {
            **found.writes.in_flight,
            **found.reads.in_flight,
            **found.scans.in_flight,
            **found.forwarder.in_flight,
        }
        return next(BatchId(number) for number in count(1) if BatchId(number) not in taken)

    replace_method(ApMode, "_new_batch_id", new_batch_id)


def lease_outlives_failed_append() -> None:
    """A node keeps its epochs after a failed log append, even after the clean restart that clears the failure."""
    replace_method(EpochLease, "end", lambda self: None)


def epoch_continued_after_crash() -> None:
    """A node continues any of its own epochs that it finds in a record (riak_kv issue 679)."""
    original = EpochLease.__init__

    def begin(self: EpochLease, *arguments: Any) -> None:
        original(self, *arguments)
        self.floor = 0

    replace_method(EpochLease, "__init__", begin)


def tombstone_is_absent() -> None:
    """A merge treats a tombstone as a missing record, like Cassandra with a grace period of zero seconds."""
    original = siblings.merge

    def is_deletion(record: bytes) -> bool:
        return record.startswith(ONE_SIBLING) and ONE.unpack_from(record)[6] == TOMBSTONE

    def merge(a: bytes, b: bytes) -> bytes:
        if is_deletion(a) != is_deletion(b):
            return b if is_deletion(a) else a
        return original(a, b)

    replace_function(original, merge)


def newer_timestamp_wins() -> None:
    """A merge applies last write wins to concurrent versions, as Cassandra does, although siblings are promised."""
    original = records.assemble

    def newest(parts: list[bytes]) -> bytes:
        return original([max(parts, key=lambda part: SIBLING.unpack_from(part)[3])])

    replace_function(original, newest)


def cap_drops_siblings() -> None:
    """A put that exceeds the sibling limit drops the first siblings and is acknowledged."""
    original = siblings._coordinate_any

    def coordinate_any(
        current: Any, context: Any, value: Any, expiry: Any, stamp: int, lease: EpochLease, cap: int, *rest: Any
    ) -> Any:
        record, token = original(current, context, value, expiry, stamp, lease, 1 << 16, *rest)
        kept = [record[span.begin : span.end] for span in spans(record)][-cap:]
        return assemble(kept), token

    replace_function(original, coordinate_any)


def delete_takes_all() -> None:
    """A delete with a context removes all versions on its coordinator, including those its client has not seen."""
    original = siblings.coordinate

    def coordinate(current: bytes | None, context: bytes | None, value: bytes | None, *rest: Any) -> Any:
        return original(current, None if value is None else context, value, *rest)

    replace_function(original, coordinate)


def context_cut() -> None:
    """Long contexts lose their oldest entries whenever they are serialized, like premature pruning in Riak."""
    original = Context.to_bytes

    def to_bytes(self: Context) -> bytes:
        newest = sorted(self.events.items(), key=lambda entry: entry[0][1])[-_CONTEXT_ENTRIES:]
        return original(Context(dict(newest)))

    replace_method(Context, "to_bytes", to_bytes)


def forward_answered_early() -> None:
    """A write is acknowledged as soon as it has been forwarded."""
    original = Forwarder.start

    def start(self: Forwarder, replicas: Any, space: int, parts: Any, now: float, out: Effects) -> None:
        original(self, replicas, space, parts, now, out)
        while self.in_flight:
            columns = self.in_flight.popitem()[1].columns
            reply: dict[str, object] = {"ctxs": [None] * len(columns.keys), "errors": []}
            self._replies.relay(columns, reply, out)

    replace_method(Forwarder, "start", start)


def deadline_never_fires() -> None:
    """A forwarded request that gets no response never times out."""
    replace_method(Forwarder, "check_deadlines", lambda self, now, out: None)


def hedge_counts_twice() -> None:
    """A slow replica counts towards the quorum as soon as a hedged read is sent to another replica."""
    original = ReadCoordinator._query_next

    def ask_next(self: ReadCoordinator, batch: ReadBatch, now: float, wall_ms: int, out: Effects) -> None:
        if batch.responses and now > batch.started:
            slow = batch.awaited & ~(1 << self._me)
            batch.awaited &= ~slow
            batch.answered |= slow
        original(self, batch, now, wall_ms, out)

    replace_method(ReadCoordinator, "_query_next", ask_next)


def page_begins_too_late() -> None:
    """A scan resumes at the last key plus the byte 0xFF, so it skips the longer keys in between."""
    original = ScanCoordinator._send_page

    def answer(self: ScanCoordinator, batch: Any, resume_at: bytes | None, now: float, out: Effects) -> None:
        original(self, batch, None if resume_at is None else resume_at[:-1] + b"\xff", now, out)

    replace_method(ScanCoordinator, "_send_page", answer)


def torn_tail_accepted() -> None:
    """The checksums of the commit log are never verified."""
    replace_function(log_format._record_crc, lambda segment, offset, head, payload: 0)


def last_record_not_replayed() -> None:
    """Replay skips the last record of the newest segment."""
    original = log_reader.read_records

    def read_records(file: ReadFile, segment: int, end: int) -> Iterator[log_format.LogRecord]:
        records = list(original(file, segment, end))
        yield from records[:-1] if end == file.size else records

    replace_function(original, read_records)


def failed_append_kept() -> None:
    """A write that failed on a full disk stays in the memtable and is visible to reads."""
    replace_method(Memtable, "roll_back", lambda self, undo: None)


def unknown_write_resent() -> None:
    """A client resends a write if the connection is lost before the reply arrives."""

    def lost(self: ClientMachine, address: str, now: float) -> None:
        self._handshakes.lost(address)
        for request_id in [number for number, request in self._in_flight.items() if request.address == address]:
            self._waiting += self._close(request_id).frame.operations

    replace_method(ClientMachine, "_lost", lost)


def lost_connection_said_definite() -> None:
    """A client reports a lost connection as a definite failure of the write."""
    replace_function(timeouts.unknown_outcome, lambda what, cause: Unreachable(what))


def reply_by_order() -> None:
    """A client matches each reply to its oldest request."""
    original = ClientMachine.received

    def received(self: ClientMachine, address: str, body: bytes, now: float) -> None:
        reply = decode_map(body)
        if reply["id"] != HELLO_ID:
            reply["id"] = next((number for number, request in self._in_flight.items() if request.address == address), 0)
        original(self, address, dumps(reply), now)

    replace_method(ClientMachine, "received", received)


MUTANTS = [
    Mutant("demand-as-target", "a strict quorum is treated as best-effort", demand_as_target),
    Mutant("columns-cut-askew", "operations of one tick get each other's keys", columns_cut_askew),
    Mutant(
        "one-batch-early",
        "a batch that the log rejected counts as durable",
        one_batch_early,
        test="tests/unit/core/test_commit_waiters.py::test_batch_after_the_last_durable_one_is_reported_as_failed",
    ),
    Mutant("answered-before-sync", "replies are sent before the commit", answered_before_sync),
    Mutant("degraded-unsaid", "replies hide that they are degraded", degraded_unsaid),
    Mutant("packed-reply-out-of-order", "a batch's results are in the wrong order", packed_reply_out_of_order),
    Mutant("timeout-said-definite", "a timeout is reported as a definite failure", timeout_said_definite),
    Mutant("batch-number-reused", "late responses count for another batch", batch_number_reused),
    Mutant(
        "lease-outlives-failed-append",
        "a failed append does not end the epoch lease",
        lease_outlives_failed_append,
        test="tests/sim/disks/test_repairs.py"
        "::test_dot_of_a_write_rejected_by_a_full_disk_is_not_reused_after_a_clean_restart",
    ),
    Mutant(
        "epoch-continued-after-crash",
        "epochs from before a restart are reused",
        epoch_continued_after_crash,
        test="tests/sim/ap/test_epoch_after_crash.py::test_write_after_a_crash_does_not_reuse_the_dot_of_a_lost_write",
    ),
    Mutant("tombstone-is-absent", "a merge ignores tombstones", tombstone_is_absent),
    Mutant("newer-timestamp-wins", "a merge keeps only the newest sibling", newer_timestamp_wins),
    Mutant("cap-drops-siblings", "a put over the sibling limit drops siblings", cap_drops_siblings),
    Mutant("delete-takes-all", "a delete removes versions its client never saw", delete_takes_all),
    Mutant("context-cut", "long contexts lose their oldest entries", context_cut),
    Mutant("forward-answered-early", "a forwarded write is acknowledged immediately", forward_answered_early),
    Mutant("deadline-never-fires", "forwarded requests never time out", deadline_never_fires),
    Mutant("hedge-counts-twice", "a slow replica and its substitute both count", hedge_counts_twice),
    Mutant(
        "page-begins-too-late",
        "a scan's next page skips keys",
        page_begins_too_late,
        test="tests/sim/ap/test_scans.py::test_next_page_includes_the_keys_that_extend_the_last_key",
    ),
    Mutant(
        "torn-tail-accepted",
        "the log's checksums are not checked",
        torn_tail_accepted,
        test="tests/unit/storage/test_commit_log.py::test_any_flipped_byte_of_a_sealed_log_is_detected_or_harmless",
    ),
    Mutant("last-record-not-replayed", "replay skips the last record", last_record_not_replayed),
    Mutant(
        "failed-append-kept",
        "the memtable keeps a write that the log rejected",
        failed_append_kept,
        test="tests/unit/storage/test_lsm_with_raft_log.py::test_data_and_groups_are_those_of_an_acknowledged_prefix",
    ),
    Mutant("unknown-write-resent", "a client repeats a write that may have arrived", unknown_write_resent),
    Mutant(
        "lost-connection-said-definite",
        "a client reports an unknown outcome as a failure",
        lost_connection_said_definite,
    ),
    # The client fails on a reply of the wrong type before the history can show the bug.
    Mutant("reply-by-order", "a client matches replies by their order", reply_by_order, by=("machine",)),
]
