"""The coordinator of scans.

A scan proceeds in *runs*. A run is a sequence of consecutive partitions with the same replicas, and each partition is
read in key order.

A replica may truncate its response and return only the first keys of the range. Each truncated response ends at some
key, and the lowest of these keys is the *frontier*. Results beyond the frontier may be incomplete, so a page takes only
the keys up to the frontier and continues from there. A reverse scan has a single partition and mirrors this: responses
hold the last keys of the range, and the frontier is the highest of their first keys.

Tombstones take time to read and produce no results, so the work is limited at three levels. Each response has a limit.
Each step of the node (a *tick*) has a limit, and the remaining work waits for the next tick. A page that takes too long
is returned early, with a cursor.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from struct import error as struct_error
from struct import unpack_from

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, Keyspace, partition_of_key
from kvbus.core.quorum import ReplicaSet, Requirement
from kvbus.core.request import RequestColumns, ScanRequest
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import (
    BadRequest,
    ClientError,
    Corrupt,
    CorruptionError,
    PeerProtocolError,
    RequestTimeout,
    TooManySiblings,
)
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.batch import MOVING, PEER_UNREADABLE, REBUILDING, Batch, QuorumState
from kvbus_modes.ap.coordinator.dependencies import BatchEnv, LocalData
from kvbus_modes.ap.frames import MAX_SCAN_PARTITIONS, REVERSE, SCAN, scan_payload
from kvbus_modes.ap.replica.ranges import ANSWER_WORK, UNREADABLE_RANGE, Range, collect, partitions_of
from kvbus_modes.ap.versions.expiry import dead_since, remaining_ttls
from kvbus_modes.ap.versions.siblings import merge, read
from kvbus_modes.ap.versions.typed_reads import read_typed

_TICK_WORK = 1024
_ITEM_OVERHEAD_BYTES = 32
_PAGE_SHARE = 0.5
"""After this fraction of the timeout, a page starts no new run. The rest is left for the current run to finish."""

Resolve = Callable[[ReplicaSet], Requirement]
"""Returns the quorum that the request needs from the replicas of one run."""


class ScanBatch(Batch):
    """A scan page in flight, with the current run of partitions and the results of earlier runs."""

    __slots__ = (
        "answers",
        "end",
        "found",
        "keyspace",
        "last_partition",
        "lives",
        "queued",
        "request",
        "resolve",
        "size",
        "spare",
        "start",
        "stride",
    )

    request: ScanRequest
    keyspace: Keyspace
    start: bytes
    end: bytes
    last_partition: int
    spare: list[NodeIndex]
    answers: dict[NodeIndex, Range]
    found: list[tuple[bytes, list[bytes]]]
    lives: list[list[int | None]]
    """The remaining TTLs of the values found, if the request asked for them."""
    size: int
    stride: int
    """A multiplier for the number of keys requested from each replica.

    It grows after each truncated response, so that skipping many tombstones takes few round trips. Later runs keep it,
    because tombstones are spread over all partitions.
    """
    queued: bool
    """Whether the next run is queued. If so, the quorum state belongs to the previous run and must not be evaluated."""
    resolve: Resolve

    def begin_run(self, id: BatchId, replicas: ReplicaSet, requirement: Requirement) -> None:
        """Reset the quorum state.

        The new ``id`` keeps late responses to the previous run from counting for this one.
        """
        self.id = id
        self.replicas = replicas
        self.requirement = requirement
        self.answered = self.awaited = self.lost = 0
        self.answers = {}

    def is_late(self, now: float) -> bool:
        """Return whether the page has used so much time that it should be returned now."""
        return now - self.started >= _PAGE_SHARE * (self.deadline - self.started)


class ScanCoordinator:
    """All scans that this node coordinates."""

    def __init__(self, local: LocalData, env: BatchEnv, *, topology: Topology, reply_bytes: int) -> None:
        self._replica = local.replica
        self._links = env.links
        self._answers = env.replies
        self._alarm = env.alarm
        self._ownership = local.ownership
        self._topology = topology
        self._reply_bytes = reply_bytes
        self._new_batch = env.new_batch
        self._me = env.links.me
        self.open: dict[BatchId, ScanBatch] = {}
        # The batches in ``open`` that are waiting to start their next run, in FIFO order.
        self.queue: deque[ScanBatch] = deque()
        self._work = 0
        self._turn = 0

    def start(
        self,
        request: ScanRequest,
        columns: RequestColumns,
        keyspace: Keyspace,
        resolve: Resolve,
        now: float,
    ) -> None:
        """Queue a page that starts at the request's cursor. :meth:`proceed` starts reading it.

        Raises:
            BadRequest: The cursor was not issued by this cluster.
        """
        replicas = self._topology.groups[0]
        batch = ScanBatch(self._new_batch(), columns, replicas, resolve(replicas), now)
        batch.request, batch.keyspace, batch.resolve = request, keyspace, resolve
        batch.start, batch.end = request.range or (self._resume(request, keyspace), b"")
        batch.found, batch.lives, batch.spare, batch.size, batch.stride = [], [], [], 0, 1
        self.open[batch.id] = batch
        self._alarm.wake_by(batch.deadline)
        self._enqueue(batch)

    def proceed(self, now: float, wall_ms: int, out: Effects) -> None:
        """Start queued runs up to the work limit of one tick. The others wait for the next tick."""
        self._work = 0
        while self.queue and self._work < _TICK_WORK:
            batch = self.queue.popleft()
            batch.queued = False
            if not batch.replied:
                self._start_run(batch, now, wall_ms, out)
                self._check_quorum(batch, now, wall_ms, out)
        if self.queue:
            out.wake(now)

    def answered(
        self, node: NodeIndex, batch_id: BatchId, found: Range, is_moving: bool, now: float, wall_ms: int, out: Effects
    ) -> None:
        """Handle a replica's response. ``is_moving`` means that rebalancing or a rebuild made the range unreadable.

        Raises:
            PeerProtocolError: The response does not match the request. The replica counts as lost.
        """
        batch = self.open.get(batch_id)
        if batch is None or not batch.awaited >> node & 1:
            return
        self._links.settled(node)
        if found == UNREADABLE_RANGE:
            batch.mark_lost(node)
            batch.damage = MOVING if is_moving else PEER_UNREADABLE
            self._check_quorum(batch, now, wall_ms, out)
            return
        fits = found.is_valid_for(batch.start, batch.end, batch.request.prefix, batch.answers.values())
        if fits:
            batch.mark_answered(node)
            batch.answers[node] = found
        else:
            batch.mark_lost(node)
        self._check_quorum(batch, now, wall_ms, out)
        if not fits:
            raise PeerProtocolError(
                "a SCAN_ANSWER must hold valid records in key order within the range, and at least one if truncated"
            )

    def links_lost(self, nodes: Sequence[NodeIndex], now: float, wall_ms: int, out: Effects) -> None:
        """Query other replicas instead of ``nodes``."""
        for batch in list(self.open.values()):
            batch.spare = [node for node in batch.spare if node not in nodes]
            if batch.mark_all_lost(nodes):
                self._check_quorum(batch, now, wall_ms, out)

    def sweep(self, now: float, wall_ms: int, out: Effects) -> None:
        """Stop waiting for unresponsive replicas, and time out the pages whose deadline has passed."""
        for batch in list(self.open.values()):
            if now >= batch.deadline:
                self._fail(batch, RequestTimeout("the deadline passed", details={"cause": "deadline"}), now, out)
                continue
            self._alarm.wake_by(batch.deadline)
            if not batch.queued:
                self._check_quorum(batch, now, wall_ms, out)
        if self.queue:
            out.wake(now)

    def _resume(self, request: ScanRequest, keyspace: Keyspace) -> bytes:
        if request.cursor is None:
            return keyspace.engine_head(request.next_partition(0))
        try:
            (partition,) = unpack_from(">H", request.cursor)
        except struct_error as error:
            raise BadRequest("cursor must be the bytes of an earlier reply") from error
        if partition >= self._topology.partitions:
            raise BadRequest("cursor was not issued by this cluster; restart the scan without a cursor")
        return keyspace.engine_head(partition) + request.cursor[2:]

    def _start_run(self, batch: ScanBatch, now: float, wall_ms: int, out: Effects) -> None:
        """Request the run of partitions that begins at ``batch.start``. The caller then evaluates the quorum."""
        topology = self._topology
        partition = partition_of_key(batch.start)
        group = topology.group_of[partition]
        last = partition
        behind = min(topology.partitions, partition + MAX_SCAN_PARTITIONS)
        while last + 1 < behind and topology.group_of[last + 1] == group:
            if batch.request.next_partition(last + 1) != last + 1:
                break
            last += 1
        self._work += last + 1 - partition
        replicas = topology.groups[group]
        requirement = batch.resolve(replicas)
        refusal = requirement.refusal(replicas.mask & self._links.reachable())
        if refusal is not None:
            self._fail(batch, refusal, now, out)
            return
        del self.open[batch.id]
        batch.begin_run(self._new_batch(), replicas, requirement)
        self.open[batch.id] = batch
        batch.last_partition = last
        if batch.request.range is None:
            batch.end = batch.keyspace.engine_head(last) + AFTER_ALL
        self._turn += 1
        batch.spare = self._links.candidates(replicas, self._turn, now)
        while batch.spare and not batch.requirement.met_by(batch.awaited | batch.answered):
            self._query_next(batch, now, wall_ms, out)

    def _query_next(self, batch: ScanBatch, now: float, wall_ms: int, out: Effects) -> None:
        node = batch.spare.pop()
        batch.awaited |= 1 << node
        request = batch.request
        limit = min((request.limit - len(batch.found) + 1) * batch.stride, ANSWER_WORK)
        if node != self._me:
            flags = REVERSE if request.reverse else 0
            head = pack_head(SCAN, space=batch.keyspace.space, batch=batch.id, epoch=batch.replicas.epoch, flags=flags)
            out.send_peer(node, head + scan_payload(batch.start, batch.end, request.prefix, limit))
            self._links.sent(node, now)
            return
        if self._ownership.refuses_any(partitions_of(batch.start, batch.end), batch.replicas.epoch):
            batch.mark_lost(node)
            batch.damage = MOVING
            return
        try:
            found = collect(self._replica, batch.start, batch.end, request.prefix, limit, request.reverse)
        except CorruptionError as error:
            batch.mark_lost(node)
            batch.damage = self._replica.report_corruption(error, out)
            return
        if found == UNREADABLE_RANGE:
            batch.mark_lost(node)
            batch.damage = REBUILDING
            return
        self._work += found.work
        unsynced = self._replica.unsynced_keys.lsn_for_range(batch.start, batch.end, request.prefix)
        if unsynced is None:
            batch.mark_answered(node)
            batch.answers[node] = found
        else:
            self._replica.when_durable(unsynced, partial(self._on_local_durable, batch, batch.id, found, wall_ms))

    def _on_local_durable(
        self, batch: ScanBatch, run: BatchId, found: Range, wall_ms: int, durable: bool, now: float, out: Effects
    ) -> None:
        if run != batch.id or batch.queued:
            # The run has ended without the local replica while the fsync was in flight.
            return
        if durable and batch.mark_answered(self._me):
            batch.answers[self._me] = found
        elif not durable:
            batch.mark_lost(self._me)
        self._check_quorum(batch, now, wall_ms, out)

    def _check_quorum(self, batch: ScanBatch, now: float, wall_ms: int, out: Effects) -> None:
        """Evaluate the current run's quorum, and then wait, query another replica, retry, fail or finish the run."""
        while not batch.replied:
            verdict = batch.quorum_state(self._links.readable(now))
            if verdict is QuorumState.WAIT:
                return
            if verdict is QuorumState.SHORT and batch.spare:
                self._query_next(batch, now, wall_ms, out)
            elif (
                verdict is QuorumState.SHORT and batch.damage == MOVING and batch.replicas.epoch < self._topology.epoch
            ):
                # The topology has changed. Every owner may have rejected the run because one of the run's partitions
                # has moved away from that owner. Retry the run under the new topology.
                batch.release(self._links)
                batch.damage = ""
                self._enqueue(batch)
                out.wake(now)
                return
            elif verdict is QuorumState.SHORT and (not batch.answers or batch.requirement.is_strict):
                timeout = RequestTimeout("too few replicas answered", details={"cause": "replicas"})
                self._fail(batch, batch.too_few_replicas_error() if batch.damage else timeout, now, out)
            else:
                self._finish_run(batch, now, wall_ms, out)
                return

    def _finish_run(self, batch: ScanBatch, now: float, wall_ms: int, out: Effects) -> None:
        """Add the keys up to the frontier to the page. Then queue the next run or send the page."""
        batch.release(self._links)
        self._answers.mark(batch, batch.keyspace, now)
        answers = list(batch.answers.values())
        reverse = batch.request.reverse
        frontiers = [answer.keys[0 if reverse else -1] for answer in answers if not answer.exhausted]
        low = max(frontiers, default=batch.start) if reverse else batch.start
        high = min(frontiers) + b"\x00" if frontiers and not reverse else batch.end
        try:
            records = _merged(answers, low, high)
        except ValueError as error:
            self._fail(batch, TooManySiblings(str(error)), now, out)
            return
        newest, typed = batch.keyspace.conflicts == "newest", batch.keyspace.typed
        live = records if typed else [key for key, record in records.items() if dead_since(record) > wall_ms]
        for key in sorted(live, reverse=reverse):
            try:
                values, ttls = (
                    read_typed(records[key], wall_ms) if typed else (read(records[key], wall_ms, newest)[0], [])
                )
            except Corrupt as error:
                self._fail(batch, error, now, out)
                return
            if values and not self._add(batch, key, values):
                self._send_page(batch, batch.found[-1][0] + (b"" if reverse else b"\x00"), now, out)
                return
            if values and batch.request.with_ttl:
                batch.lives.append(ttls or remaining_ttls(records[key], wall_ms, newest))
        if frontiers:
            batch.start, batch.end = (batch.start, low) if reverse else (high, batch.end)
            batch.stride = min(batch.stride * 4, ANSWER_WORK)
        elif (following := batch.request.next_partition(batch.last_partition + 1)) >= self._topology.partitions:
            self._send_page(batch, None, now, out)
            return
        else:
            batch.start = batch.keyspace.engine_head(following)
        if batch.is_late(now):
            self._send_page(batch, batch.end if reverse else batch.start, now, out)
        else:
            self._enqueue(batch)

    def _enqueue(self, batch: ScanBatch) -> None:
        batch.queued = True
        self.queue.append(batch)

    def _add(self, batch: ScanBatch, key: bytes, values: list[bytes]) -> bool:
        """Add one key to the page. Return False if the page has no room for it."""
        size = len(key) + _ITEM_OVERHEAD_BYTES
        if batch.request.with_values:
            size += sum(map(len, values)) + _ITEM_OVERHEAD_BYTES * len(values)
        if len(batch.found) >= batch.request.limit or (batch.found and batch.size + size > self._reply_bytes):
            return False
        batch.size += size
        batch.found.append((key, values))
        return True

    def _send_page(self, batch: ScanBatch, resume_at: bytes | None, now: float, out: Effects) -> None:
        batch.replied = True
        del self.open[batch.id]
        fields = {**batch.request.beside, "keys": [key[ENGINE_HEAD_BYTES:] for key, _ in batch.found]}
        if batch.request.with_values:
            fields["values"] = [values for _, values in batch.found]
        if any(ttl is not None for ttls in batch.lives for ttl in ttls):
            fields["ttls_ms"] = batch.lives
        fields["cursor"] = None if resume_at is None else resume_at[4:]
        batch.columns.calls[0].fields = fields
        self._answers.settle(batch, [None], None, batch.keyspace, now, out)

    def _fail(self, batch: ScanBatch, error: ClientError, now: float, out: Effects) -> None:
        batch.replied = True
        batch.release(self._links)
        del self.open[batch.id]
        self._answers.fail(batch.columns, error, now - batch.started, out)


def _merged(answers: Sequence[Range], low: bytes, high: bytes) -> dict[bytes, bytes]:
    records: dict[bytes, bytes] = {}
    for answer in answers:
        if records and answer.keys == answers[0].keys and answer.records == answers[0].records:
            continue
        for key, record in zip(answer.keys, answer.records, strict=True):
            if low <= key < high:
                records[key] = record if key not in records else merge(records[key], record)
    return records
