"""The coordinator of gets: quorum reads with hedging and read repair.

The coordinator queries as many replicas as the quorum needs and merges their responses. If a replica is unreachable or
slow, the coordinator queries an additional replica (a *hedged* request).

A response may be truncated, because the size of a frame is limited. Keys beyond the end of the shortest response count
as unread. A batch can hold the keys of several client requests (*calls*). If a response reaches its size limit in
the middle of a call, that call gets ``too_large`` for its remaining keys. The keys of later calls in the batch are read
again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from kvbus.core.columns import pack_column
from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.quorum import Requirement
from kvbus.core.tick import Effects
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import (
    Corrupt,
    CorruptionError,
    PeerProtocolError,
    ReadOnly,
    RequestTimeout,
    TooLarge,
    TooManySiblings,
)
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.alarm import SWEEP_SECONDS, round_up_to
from kvbus_modes.ap.batch import MOVING, PEER_UNREADABLE, Batch, QuorumState
from kvbus_modes.ap.coordinator.dependencies import BatchEnv, LocalData
from kvbus_modes.ap.coordinator.read_repair import merge_optional, stale_answers
from kvbus_modes.ap.coordinator.replies import MODE, note_ttls
from kvbus_modes.ap.coordinator.sloppy_quorum import includes_owner, no_owner_error
from kvbus_modes.ap.frames import (
    EXPLAIN,
    NO_DIGEST,
    READ,
    READ_ANSWER_BYTES,
    UNREADABLE,
    WRITE,
    fitting_prefix,
    write_payload,
)
from kvbus_modes.ap.replica.ownership import mark_unreadable
from kvbus_modes.ap.versions.expiry import remaining_ttls
from kvbus_modes.ap.versions.incoming import all_valid
from kvbus_modes.ap.versions.seals import seal_all
from kvbus_modes.ap.versions.siblings import read_column
from kvbus_modes.ap.versions.typed_reads import read_typed

Records = list[bytes | None]


class ReadBatch(Batch):
    """A quorum read in flight, with each replica's response and the time of the next hedged request.

    ``spare`` lists the replicas that have not been queried yet, with the best one last. ``asked_at`` holds the time at
    which each replica was queried. ``unsynced`` holds the local replica's response while it waits for the commit log.
    """

    __slots__ = ("answers", "asked_at", "damaged", "hedge_at", "keys", "keyspace", "paths", "spare", "unsynced")

    def __init__(
        self, id: BatchId, located: Located, requirement: Requirement, now: float, *, keyspace: Keyspace
    ) -> None:
        super().__init__(id, located.columns, located.replicas, requirement, now)
        self.keyspace = keyspace
        self.keys = located.engine_keys
        self.answers: dict[NodeIndex, Records] = {}
        self.asked_at: dict[NodeIndex, float] = {}
        self.spare: list[NodeIndex] = []
        self.hedge_at = now
        self.damaged = 0
        self.unsynced: Records | None = None
        # Maps each replica to the storage structures that it searched for the first key. Used only for ``explain``.
        self.paths: dict[NodeIndex, Mapping[str, object]] = {}

    def merged(self) -> Records:
        """Merge the responses key by key, up to the end of the shortest response.

        Equal responses share one list object, so they are not merged.
        """
        columns = list(self.answers.values())
        if len(columns) == 1:
            # The response may come from the local replica, where the frame size limit has not been applied.
            return fitting_prefix(columns[0])
        joined = columns[0]
        for column in columns[1:]:
            if column is not joined and column != joined:
                joined = [merge_optional(a, b) for a, b in zip(joined, column, strict=False)]
        return joined

    def lacks_local_versions(self) -> bool:
        """Return whether the local replica's response is waiting for an fsync and has versions that the others lack.

        In that case the reply to the client waits for the fsync too. This ensures that successive reads through one
        replica never go back in time. It also ensures that a watching client can read a write that this node has
        notified it of.
        """
        if self.unsynced is None or not self.answers:
            return False
        try:
            pairs = zip(self.merged(), self.unsynced, strict=False)
            return any(merge_optional(merged, local) != merged for merged, local in pairs)
        except ValueError:
            return True

    def add_response(self, node: NodeIndex, records: Records) -> bool:
        """Record the response of ``node``. Return False if it is not a valid response to the request."""
        for column in self.answers.values():
            if column == records:
                self.answers[node] = column
                return True
        if not 0 < len(records) <= len(self.keys) or not all_valid(records):
            return False
        self.answers[node] = records
        return True

    def reports_unreadable(self, records: Records) -> bool:
        """Return whether a response was invalid only because it marks some records as unreadable."""
        return UNREADABLE in records and len(records) <= len(self.keys) and all_valid(filter(None, records))

    def mark_unreadable(self, node: NodeIndex, damage: str) -> None:
        """Count ``node`` as lost, because it cannot read the records."""
        self.mark_lost(node)
        self.damaged |= 1 << node
        self.damage = damage

    def retire(self, now: float) -> None:
        """Free everything except the set of nodes that have not responded yet."""
        super().retire(now)
        self.keys, self.answers, self.spare, self.unsynced = [], {}, [], None


Explain = Callable[["ReadBatch", Keyspace, Records, int], dict[str, object]]
OnTouchRead = Callable[[ReadBatch, Records, float, int, Effects], None]
"""The callback that starts the write phase of touches (TTL updates) after their read.

It receives the batch, the merged records, the monotonic time and the wall-clock time.
"""


class ReadCoordinator:
    """All read batches that this node coordinates."""

    def __init__(self, local: LocalData, env: BatchEnv, *, explain: Explain, on_touch_read: OnTouchRead) -> None:
        self._replica = local.replica
        self._repairs = local.repairs
        self._links = env.links
        self._answers = env.replies
        self._alarm = env.alarm
        self._metrics = env.metrics
        self._ownership = local.ownership
        self._explain = explain
        self._on_touch_read = on_touch_read
        self._new_batch = env.new_batch
        self._me = env.links.me
        self.open: dict[BatchId, ReadBatch] = {}
        # Batches that have not been sent to any replica yet. They are not in ``open``.
        self.unasked: deque[ReadBatch] = deque()
        self._turn = 0

    def start(
        self,
        located: Located,
        keyspace: Keyspace,
        requirement: Requirement,
        now: float,
        wall_ms: int,
        out: Effects,
    ) -> None:
        """Query the local replica and as many others as the quorum needs."""
        self._query_replicas(
            ReadBatch(self._new_batch(), located, requirement, now, keyspace=keyspace), now, wall_ms, out
        )

    def proceed(self, now: float, wall_ms: int, out: Effects) -> None:
        """Start the batches that were split off from earlier reads.

        If one of these batches is split again, its parts wait for the next step.
        """
        for _ in range(len(self.unasked)):
            self._query_replicas(self.unasked.popleft(), now, wall_ms, out)
        if self.unasked:
            out.wake(now)

    def answered(
        self,
        node: NodeIndex,
        batch_id: BatchId,
        records: Records,
        is_moving: bool,
        now: float,
        wall_ms: int,
        out: Effects,
    ) -> None:
        """Handle a replica's response. ``is_moving`` means that rebalancing or a rebuild made records unreadable.

        Raises:
            PeerProtocolError: The response does not match the request. The replica counts as lost.
        """
        batch = self.open.get(batch_id)
        if batch is None or not batch.awaited >> node & 1:
            return
        self._links.settled(node)
        is_valid = batch.replied or batch.add_response(node, records)
        if is_valid:
            self._links.observe(node, now - batch.asked_at[node])
            batch.mark_answered(node)
        elif batch.reports_unreadable(records):
            is_valid = True
            self._handle_unreadable(batch, node, records, MOVING if is_moving else PEER_UNREADABLE)
        else:
            batch.mark_lost(node)
        self._check_quorum(batch, now, wall_ms, out)
        if not is_valid:
            raise PeerProtocolError("a READ_ANSWER must hold valid records, at least one and no more than requested")

    def note_path(self, node: NodeIndex, batch_id: BatchId, path: Mapping[str, object]) -> None:
        """Record which storage structures ``node`` searched, if the batch requested ``explain``."""
        batch = self.open.get(batch_id)
        if batch is not None and batch.columns.options.explain:
            batch.paths[node] = path

    def links_up(self, nodes: Sequence[NodeIndex]) -> None:
        """Let waiting batches query ``nodes`` again, now that their links are up.

        A node's earlier response may have been lost while its link was up at only one end.
        """
        for batch in self.open.values():
            for node in nodes:
                if batch.lost >> node & 1 and not batch.replied:
                    batch.lost &= ~(1 << node)
                    batch.spare.insert(0, node)
                    self._alarm.wake_by(batch.hedge_at)

    def links_lost(self, nodes: Sequence[NodeIndex], now: float, wall_ms: int, out: Effects) -> None:
        """Handle lost links. Each batch queries one more replica for each of ``nodes`` that it was waiting for."""
        for batch in list(self.open.values()):
            for node in nodes:
                if node in batch.spare:
                    batch.spare.remove(node)
                    batch.lost |= 1 << node
            losses = batch.mark_all_lost(nodes)
            for _ in range(losses):
                if batch.spare and not batch.replied:
                    self._query_next(batch, now, wall_ms, out)
            if losses:
                self._check_quorum(batch, now, wall_ms, out)

    def sweep(self, now: float, wall_ms: int, out: Effects) -> None:
        """Send hedged requests where a replica is slow, and time out the batches whose deadline has passed."""
        for batch in list(self.open.values()):
            if now >= batch.deadline:
                if not batch.replied:
                    self._quorum_missed(batch, "the deadline passed", now, wall_ms, out)
                batch.release(self._links)
                self.open.pop(batch.id, None)
                continue
            if now >= batch.hedge_at and batch.spare and not batch.replied:
                self._query_next(batch, now, wall_ms, out)
            self._check_quorum(batch, now, wall_ms, out)
            self._alarm.wake_by(batch.deadline)
            if batch.spare and not batch.replied:
                self._alarm.wake_by(batch.hedge_at)
        if self.unasked:
            out.wake(now)

    def _query_replicas(self, batch: ReadBatch, now: float, wall_ms: int, out: Effects) -> None:
        self._turn += 1
        batch.spare = self._links.candidates(batch.replicas, self._turn, now)
        batch.lost = batch.replicas.mask & ~self._links.reachable()
        self.open[batch.id] = batch
        self._alarm.wake_by(batch.deadline)
        while batch.spare and not batch.requirement.met_by(batch.awaited | batch.answered):
            self._query_next(batch, now, wall_ms, out)
        self._check_quorum(batch, now, wall_ms, out)

    def _query_next(self, batch: ReadBatch, now: float, wall_ms: int, out: Effects) -> None:
        node = batch.spare.pop()
        batch.awaited |= 1 << node
        batch.asked_at[node] = now
        # If the local replica is waiting for an fsync, use its hedging delay, which is shorter than a peer's.
        slowest = node if batch.unsynced is None else self._me
        batch.hedge_at = round_up_to(now + self._links.hedge_after(slowest), SWEEP_SECONDS)
        if batch.spare:
            self._alarm.wake_by(batch.hedge_at)
        if node != self._me:
            flags = EXPLAIN if batch.columns.options.explain else 0
            head = pack_head(READ, space=batch.keyspace.space, batch=batch.id, epoch=batch.replicas.epoch, flags=flags)
            out.send_peer(node, head + pack_column(batch.keys))
            self._links.sent(node, now)
            return
        if batch.columns.options.explain:
            with suppress(CorruptionError):
                batch.paths[node] = self._replica.read_path(batch.keys[0])
        records, damage = self._replica.read(batch.keys, out)
        if damage:
            self._repairs.after_read(batch.keys, records)
        if refused := self._ownership.refused(batch.keys, batch.replicas.epoch):
            records, damage = mark_unreadable(records, refused), damage or MOVING
        if damage:
            self._handle_unreadable(batch, node, records, damage)
            return
        unsynced = self._replica.unsynced_keys.lsn_for(batch.keys)
        if unsynced is None:
            batch.mark_answered(node)
            batch.answers[node] = records
        else:
            batch.unsynced = records
            self._replica.when_durable(unsynced, partial(self._on_local_durable, batch, records, wall_ms))

    def _on_local_durable(
        self, batch: ReadBatch, records: Records, wall_ms: int, durable: bool, now: float, out: Effects
    ) -> None:
        batch.unsynced = None
        if durable:
            if batch.mark_answered(self._me):
                batch.answers[self._me] = records
        else:
            batch.mark_lost(self._me)
        self._check_quorum(batch, now, wall_ms, out)

    def _check_quorum(self, batch: ReadBatch, now: float, wall_ms: int, out: Effects) -> None:
        if not batch.replied:
            verdict = batch.quorum_state(self._links.readable(now))
            if verdict is QuorumState.MET:
                if batch.unsynced is None or not batch.lacks_local_versions():
                    self._complete(batch, now, wall_ms, out)
            elif verdict is QuorumState.SHORT:
                if batch.spare:
                    self._query_next(batch, now, wall_ms, out)
                    self._check_quorum(batch, now, wall_ms, out)
                    return
                self._quorum_missed(batch, "too few replicas answered", now, wall_ms, out)
        if batch.replied:
            if batch.awaited:
                batch.retire(now)
                self._alarm.wake_by(batch.deadline)
            else:
                self.open.pop(batch.id, None)

    def _quorum_missed(self, batch: ReadBatch, cause: str, now: float, wall_ms: int, out: Effects) -> None:
        if batch.lacks_local_versions():
            cause = "this node's disk has not synced the newest version"
        elif batch.answered and not batch.requirement.is_strict:
            self._complete(batch, now, wall_ms, out)
            return
        batch.replied = True
        acks = batch.answered.bit_count()
        if batch.damage:
            self._answers.fail(batch.columns, batch.too_few_replicas_error(), now - batch.started, out)
            return
        error = RequestTimeout(f"{cause}: {acks} of {batch.requirement.needed}", details={"cause": cause, "acks": acks})
        self._answers.fail(batch.columns, error, now - batch.started, out)

    def _complete(self, batch: ReadBatch, now: float, wall_ms: int, out: Effects) -> None:
        batch.replied = True
        try:
            records = batch.merged()
        except ValueError as error:
            self._answers.fail(batch.columns, TooManySiblings(str(error)), now - batch.started, out)
            return
        if len(batch.answers) > 1:
            self._repair_stale(batch, records, out)
        if len(records) < len(batch.keys):
            # If a truncated response is far below the size limit, the replica stopped because the next record is large.
            # In that case the next key is read again in a new batch instead of failing.
            is_full = 2 * sum(map(len, filter(None, records))) >= READ_ANSWER_BYTES
            self._split_unread(batch, len(records), is_full, now, out)
        if batch.replicas.fallbacks and not includes_owner(batch.replicas, batch.answered) and None in records:
            records = self._fail_unknown_keys(batch, records, now, out)
        if batch.columns.kind == "touch":
            self._on_touch_read(batch, records, now, wall_ms, out)
            return
        if batch.columns.options.explain and records:
            explained = self._explain(batch, batch.keyspace, records, wall_ms)
            for call in batch.columns.calls:
                call.explain = explained
        newest = batch.keyspace.conflicts == "newest"
        values, tokens = read_column(records, wall_ms, newest)
        tokens = seal_all(batch.keys, tokens)
        if batch.keyspace.typed:
            values, tokens = self._fold(batch, records, tokens, wall_ms, out)
        elif batch.columns.options.with_ttl:
            ttls = [remaining_ttls(record, wall_ms, newest) if record else [] for record in records]
            note_ttls(batch.columns, ttls, wall_ms)
        self._metrics.quorums("get", MODE).observe(now - batch.started, len(records))
        self._answers.settle(batch, tokens, values, batch.keyspace, now, out)

    def _fold(
        self, batch: ReadBatch, records: Records, tokens: list[bytes], wall_ms: int, out: Effects
    ) -> tuple[list[list[bytes]], list[bytes]]:
        """Return the values and tokens of a typed keyspace's records. Reads of unreadable records fail and leave."""
        found: dict[int, tuple[list[bytes], list[int | None]]] = {}
        for index, record in enumerate(records):
            try:
                found[index] = read_typed(record, wall_ms)
            except Corrupt as error:
                self._answers.fail_one(batch.columns, index, error, out)
        if len(found) < len(records):
            batch.columns = batch.columns.select(list(found))
        if batch.columns.options.with_ttl:
            note_ttls(batch.columns, [ttls for _, ttls in found.values()], wall_ms)
        return [values for values, _ in found.values()], [tokens[index] for index in found]

    def _repair_stale(self, batch: ReadBatch, merged: Records, out: Effects) -> None:
        """Send each stale owner the merged records, without waiting for an acknowledgement."""
        owners = batch.replicas.owners
        answers = {node: column for node, column in batch.answers.items() if owners >> node & 1}
        for node, keys, records in stale_answers(batch.keys, answers, merged):
            self._metrics.read_repairs_total += 1
            payload = write_payload(keys, records)
            if node != self._me:
                head = pack_head(WRITE, space=batch.keyspace.space, batch=self._new_batch(), epoch=batch.replicas.epoch)
                out.send_peer(node, head + NO_DIGEST + payload)
                continue
            with suppress(ReadOnly, CorruptionError):
                self._replica.merge_in(keys, records, payload, NO_DIGEST, out)

    def _fail_unknown_keys(self, batch: ReadBatch, records: Records, now: float, out: Effects) -> Records:
        """Fail the reads of keys that no fallback node has, because only an owner can report a key as absent.

        Return the records of the remaining keys.
        """
        unknown = [index for index, record in enumerate(records) if record is None]
        self._answers.fail(batch.columns.select(unknown), no_owner_error(), now - batch.started, out)
        known = [index for index, record in enumerate(records) if record is not None]
        batch.columns, batch.keys = batch.columns.select(known), [batch.keys[index] for index in known]
        return [records[index] for index in known]

    def _handle_unreadable(self, batch: ReadBatch, node: NodeIndex, records: Records, damage: str) -> None:
        """Count ``node`` as lost, because it cannot read some records.

        If the node can read the other keys, retry the unreadable keys and the readable keys as two separate batches.
        """
        damaged = [index for index, record in enumerate(records) if record == UNREADABLE]
        batch.mark_unreadable(node, damage)
        if len(damaged) < len(batch.keys):
            self._retry(batch, damaged)
            self._retry(batch, sorted(set(range(len(batch.keys))).difference(damaged)))
            batch.replied = True
            batch.columns, batch.keys, batch.spare = batch.columns.select(range(0)), [], []

    def _retry(self, batch: ReadBatch, chosen: Sequence[int]) -> None:
        part = Located(batch.replicas, batch.columns, batch.keys).select(chosen)
        self.unasked.append(
            ReadBatch(self._new_batch(), part, batch.requirement, batch.started, keyspace=batch.keyspace)
        )

    def _split_unread(self, batch: ReadBatch, count: int, is_full: bool, now: float, out: Effects) -> None:
        """Keep the first ``count`` operations, which were read, in ``batch``. Fail or retry the others."""
        columns, keys = batch.columns, batch.keys
        begin, total = count, len(keys)
        while is_full and begin < total and columns.calls[begin] is columns.calls[count - 1]:
            begin += 1
        if begin > count:
            message = f"a replica's response is limited to {READ_ANSWER_BYTES} bytes; read this key by itself"
            self._answers.fail(columns.select(range(count, begin)), TooLarge(message), now - batch.started, out)
        if begin < total:
            self._retry(batch, range(begin, total))
        batch.columns, batch.keys = columns.select(range(count)), keys[:count]
