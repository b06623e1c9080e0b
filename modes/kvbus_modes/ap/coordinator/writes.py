"""The coordinator of puts and deletes. Each replica set gets one batch, with one encoding and one quorum count.

The batch is sent to the peers before the local commit, so that all disks work in parallel. The local replica counts
towards the quorum when its commit log is durable. If a node rejects some operations of a batch, the node still counts
towards the quorum of the other operations.

A write without a causal context replaces the versions that its coordinator holds, but the coordinator may be stale. A
replica that holds additional versions therefore reports them in its acknowledgement. The coordinator then repeats the
write once to replace the versions that the quorum reported. It does so before it replies, because a repeat after the
reply could replace newer writes.

"Without a context" means that the context is None. An *empty* context (``b""``) is different: it covers no versions.

In a typed keyspace, :mod:`typed_versions` creates the versions and decides which part of a write is repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import ceil

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.quorum import Requirement
from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.types import BatchId, Lsn, NodeIndex, NodeMask
from kvbus.errors import Corrupt, CorruptionError, ReadOnly, RequestTimeout
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.batch import QuorumState
from kvbus_modes.ap.coordinator.dependencies import BatchEnv, LocalData
from kvbus_modes.ap.coordinator.new_versions import VersionFactory
from kvbus_modes.ap.coordinator.replies import MODE
from kvbus_modes.ap.coordinator.sloppy_quorum import no_owner_error, unknown_deletes
from kvbus_modes.ap.coordinator.typed_versions import TypedVersionFactory
from kvbus_modes.ap.coordinator.write_batch import Versions, WriteBatch
from kvbus_modes.ap.frames import (
    COUNTS,
    NO_DIGEST,
    PASS_ON,
    REPLACES,
    SAW_NOTHING,
    WITH_VALUES,
    WRITE,
    write_digest,
    write_payload,
)
from kvbus_modes.ap.replica.hints import Hints
from kvbus_modes.ap.replica.relays import Relays
from kvbus_modes.ap.versions.incoming import all_valid
from kvbus_modes.ap.versions.record import DOT_BEGIN, DOT_END
from kvbus_modes.ap.versions.siblings import has_dot, merge

_FRAME_BYTES = 8 << 20
"""A larger batch is split into several frames, because a frame over 32 MiB would be dropped."""
_TYPED_FRAME_KEYS = 256
"""The most keys in a frame of a typed keyspace. An acknowledgement may hold a whole record for each key.

For the same reason, a frame has fewer keys if the keyspace allows large values.
"""

_NOTHING_TO_DELETE = (
    "too few intact replicas of the key remain to determine which versions to delete; "
    "overwrite the key, or restore a node's data"
)

_MAY_APPLY = "the write may still be applied"
_REJECTED = ", because a node's record of the key is corrupt or being rebuilt, or its disk is full"


_MAX_CONTESTED_KEYS = 1 << 16


class ContestedKeys:
    """The contested keys. A key is contested if a replica acknowledged a write and also reported other versions.

    A lagging replica coordinates writes without having seen the other replicas' writes, and each such write forces a
    merge on every replica. A coordinator that learns of the conflict therefore waits for all replicas on its next
    writes to these keys. This keeps a backlog of merges from building up.
    """

    def __init__(self) -> None:
        self.keys: dict[bytes, None] = {}

    def add(self, keys: Iterable[bytes]) -> None:
        """Mark ``keys`` as contested.

        If the set is full, it is cleared first. The only effect is that writes to the forgotten keys no longer wait for
        all replicas.
        """
        if len(self.keys) >= _MAX_CONTESTED_KEYS:
            self.keys.clear()
        self.keys.update(dict.fromkeys(keys))

    def contains_any(self, keys: Iterable[bytes]) -> bool:
        """Return whether any of ``keys`` is contested."""
        return bool(self.keys) and not self.keys.keys().isdisjoint(keys)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Unmark ``keys``, because all replicas have the same versions of them."""
        if self.keys:
            for key in keys:
                self.keys.pop(key, None)


class WriteCoordinator:
    """All write batches that this node coordinates."""

    def __init__(
        self,
        local: LocalData,
        env: BatchEnv,
        *,
        hints: Hints,
        relays: Relays,
        forward_corrupt: Callable[[Located, float, Effects], None],
        sibling_cap: int,
    ) -> None:
        self._replica = local.replica
        self._corruption_repairer = local.corruption_repairer
        self._hints = hints
        self._forward_corrupt = forward_corrupt
        self._epoch_lease = local.lease
        self._links = env.links
        self._replies = env.replies
        self._deadline_timer = env.deadline_timer
        self._metrics = env.metrics
        self._ownership = local.ownership
        self._relays = relays
        self._version_factory = VersionFactory(
            replica=local.replica, lease=local.lease, replies=env.replies, metrics=env.metrics, sibling_cap=sibling_cap
        )
        self._typed_version_factory = TypedVersionFactory(replica=local.replica, lease=local.lease, replies=env.replies)
        self._new_batch_id = env.new_batch_id
        self._me = env.links.me
        self._my_bit = 1 << self._me
        self._contested_keys = ContestedKeys()
        self.in_flight: dict[BatchId, WriteBatch] = {}

    def start(
        self, located: Located, keyspace: Keyspace, requirement: Requirement, now: float, wall_ms: int, out: Effects
    ) -> None:
        """Create the new versions, store them and send the merged records to the other replicas.

        A write to a corrupt local record waits until the record is repaired. If the repair fails, the write is handed
        to another replica.
        """
        keys = located.engine_keys
        if None in located.columns.values and 0 < len(blind := _blind_deletes(located.columns)) < len(keys):
            # Deletes with an empty context need their own batch, because the flag that marks them (SAW_NOTHING) applies
            # to a whole frame.
            for chosen in (sorted(set(range(len(keys))).difference(blind)), blind):
                self.start(located.select(chosen), keyspace, requirement, now, wall_ms, out)
            return
        try:
            current = self._replica.multi_get(keys)
        except CorruptionError as error:
            self._replica.report_corruption(error, out)
            stored_records, corrupt = self._replica.read_each(keys)
            if corrupt:
                part = located.select(corrupt)
                repaired = partial(self._on_repaired, part, keyspace, requirement, now, wall_ms)
                self._corruption_repairer.before_write(part, repaired, now, out)
            intact = sorted(set(range(len(keys))).difference(corrupt))
            if not intact:
                return
            # Reuse the records that were just read. A second read could fail, because a record that came from memory
            # may be corrupt on disk.
            located, current = located.select(intact), [stored_records[index] for index in intact]
        self._start(located, current, keyspace, requirement, now, wall_ms, out)

    def start_touched(
        self, versions: Versions, keyspace: Keyspace, requirement: Requirement, started: float, now: float, out: Effects
    ) -> None:
        """Replicate records whose TTL was updated by a touch.

        ``started`` is the time at which the request arrived. This node does not have to be a replica.
        """
        columns = versions.located.columns
        # A touch replaces no version, so it must be treated neither as a delete nor as a write without a context.
        columns.values, columns.contexts = [b""] * len(columns.keys), [b""] * len(columns.keys)
        _reduce_deadline(columns, now - started)
        self._replicate(versions, keyspace, requirement, now, out)

    def _on_repaired(
        self,
        located: Located,
        keyspace: Keyspace,
        requirement: Requirement,
        started: float,
        wall_ms: int,
        corrupt_elsewhere: Mapping[bytes, None] | None,
        now: float,
        out: Effects,
    ) -> None:
        _reduce_deadline(located.columns, now - started)
        if corrupt_elsewhere is None:
            self._forward_corrupt(located, now, out)
            return
        columns, rest = located.columns, list[int]()
        for index, key in enumerate(located.engine_keys):
            if key in corrupt_elsewhere and columns.values[index] is None and not columns.contexts[index]:
                self._replies.fail_one(columns, index, Corrupt(_NOTHING_TO_DELETE), out)
            else:
                rest.append(index)
        if rest:
            located = located.select(rest)
            self._start(
                located, self._replica.current_records(located.engine_keys), keyspace, requirement, now, wall_ms, out
            )

    def _start(
        self,
        located: Located,
        current: list[bytes | None],
        keyspace: Keyspace,
        requirement: Requirement,
        now: float,
        wall_ms: int,
        out: Effects,
    ) -> None:
        is_fallback = located.replicas.fallbacks & self._my_bit != 0
        if keyspace.typed:
            versions = self._typed_version_factory.make(located, keyspace, current, is_fallback, wall_ms, out)
        else:
            if is_fallback and (unknown := unknown_deletes(located, current)):
                self._replies.fail(located.columns.select(unknown), no_owner_error(), 0.0, out)
                known = sorted(set(range(len(current))).difference(unknown))
                located, current = located.select(known), [current[index] for index in known]
            versions = self._version_factory.make(located, current, wall_ms, out)
        if versions.records:
            self._replicate(versions, keyspace, requirement, now, out)

    def _replicate(
        self, versions: Versions, keyspace: Keyspace, requirement: Requirement, now: float, out: Effects
    ) -> None:
        """Store the records and send them to the replicas. A batch that is too large for one frame is halved."""
        located, records, previous = versions.located, versions.records, versions.previous
        replicas, columns, keys = located
        rows: Sequence[int] = ()
        if keyspace.typed and len(set(keys)) < len(keys):
            # All operations on a key have the same record, which is stored and sent once.
            distinct = {key: row for row, key in enumerate(dict.fromkeys(keys))}
            rows = [distinct[key] for key in keys]
            records = list(dict(zip(keys, records, strict=True)).values())
            previous = previous and list(dict(zip(keys, previous, strict=True)).values())
            keys = list(distinct)
        payload = write_payload(keys, records)
        if (len(payload) > _FRAME_BYTES and len(keys) > 1) or (
            keyspace.typed and (len(keys) > _TYPED_FRAME_KEYS or len(keys) * keyspace.value_bytes > _FRAME_BYTES)
        ):
            for half in (range(len(keys) // 2), range(len(keys) // 2, len(keys))):
                chosen = [index for index, row in enumerate(rows) if row in half] if rows else half
                self._replicate(versions.select(chosen), keyspace, requirement, now, out)
            return
        try:
            if columns.kind == "touch" and not keyspace.typed:
                lsn = self._merge_touched(versions, payload, out)
            else:
                lsn = self._replica.store(keys, records, payload, previous, out)
        except ReadOnly as error:
            self._epoch_lease.end()
            self._replies.fail(
                columns, RequestTimeout(f"{error}; {_MAY_APPLY}") if versions.is_repeat else error, 0.0, out
            )
            return
        batch = WriteBatch(self._new_batch_id(), versions, requirement, now, keyspace=keyspace)
        batch.rows = rows
        awaited = replicas.mask & self._links.writable()
        if awaited != replicas.mask:
            self._hints.add_per_dc(replicas.mask & ~awaited, replicas, self._links.dc, keys)
        if lsn is None or self._ownership.fenced_keys(keys, replicas.epoch):
            # This node does not count as a replica for these keys. Any records that it has stored will be handed off to
            # the owners.
            awaited &= ~self._my_bit
        elif keyspace.typed and self._replica.is_rebuilding and None in columns.contexts and not versions.is_repeat:
            # A removal relies on its quorum to know the earlier writes, which this node may have lost. If no other
            # replica is available, a best-effort write still succeeds.
            others = awaited & ~self._my_bit
            if others or requirement.is_strict:
                awaited = others
        batch.awaited, batch.lost = awaited, replicas.mask ^ awaited
        self.in_flight[batch.id] = batch
        self._deadline_timer.wake_by(batch.deadline)
        digest = NO_DIGEST if previous is None else write_digest(payload, previous)
        flags = COUNTS | SAW_NOTHING if None in columns.values and _blind_deletes(columns) else COUNTS
        if None in columns.contexts and not versions.is_repeat:
            flags |= REPLACES | WITH_VALUES if keyspace.typed else REPLACES
        self._send(batch, flags, digest + payload, now, out)
        if self._replica.is_rebuilding and flags & REPLACES and requirement.is_strict and not keyspace.typed:
            self._discount_deletes(batch)
        if lsn is None:
            self._check_quorums(batch, now, out)
        else:
            self._replica.when_durable(lsn, partial(self._on_local_durable, batch))

    def _discount_deletes(self, batch: WriteBatch) -> None:
        """Keep this rebuilding node from counting towards the quorum of the deletes without a context.

        Such a delete relies on its quorum to know the earlier writes, which this node may have lost.
        """
        operations = enumerate(zip(batch.columns.values, batch.columns.contexts, strict=True))
        if deletes := tuple(index for index, (value, context) in operations if value is None and context is None):
            batch.split_failed(deletes)
            for straggler in batch.stragglers.values():
                straggler.mark_lost(self._me)

    def _merge_touched(self, versions: Versions, payload: bytes, out: Effects) -> Lsn | None:
        """Merge touched records into the local replica, and return the LSN of the write.

        Return None if this node is not a replica or cannot store the records. A merge is needed, because a put or a
        delete may have arrived since the records were read.
        """
        located = versions.located
        if located.replicas.mask >> self._me & 1:
            with suppress(ReadOnly, CorruptionError):
                return self._replica.merge_in(located.engine_keys, versions.records, payload, NO_DIGEST, out)[0]
        return None

    def _send(self, batch: WriteBatch, flags: int, body: bytes, now: float, out: Effects) -> None:
        replicas, space, links = batch.replicas, batch.keyspace.space, self._links
        frame = relayed = pack_head(WRITE, space=space, batch=batch.id, epoch=replicas.epoch, flags=flags) + body
        relays = 0
        if len(replicas.dc_masks) > 1 and (
            relays := self._relays.choose(
                batch, batch.versions.located.engine_keys, self._possibly_newer_nodes(batch), now
            )
        ):
            relayed = pack_head(WRITE, space=space, batch=batch.id, epoch=replicas.epoch, flags=flags | PASS_ON) + body
        peers = batch.awaited & ~self._my_bit
        for node in replicas.nodes:
            if peers >> node & 1:
                out.send_peer(node, relayed if relays and relays >> node & 1 else frame)
                links.sent(node, now, len(frame), batch.id)
                links.expect_durable(node, now)

    def on_ack(
        self,
        node: NodeIndex,
        batch_id: BatchId,
        failed: tuple[int, ...],
        extra_siblings: Mapping[bytes, bytes],
        now: float,
        out: Effects,
    ) -> None:
        """Count a peer's acknowledgement.

        ``failed`` lists the operations that the peer could not store. ``extra_siblings`` maps engine keys to the peer's
        records that have siblings which the write did not replace. Only a typed keyspace includes their values.
        """
        if extra_siblings:
            self._contested_keys.add(extra_siblings)
        batch = self.in_flight.get(batch_id)
        if batch is None or not batch.awaited >> node & 1:
            return
        self._links.settled(node)
        if failed or extra_siblings or batch.stragglers:
            self._record_differences(batch, node, failed, extra_siblings)
        batch.mark_answered(node)
        self._check_quorums(batch, now, out)

    def _record_differences(
        self, batch: WriteBatch, node: NodeIndex, failed: tuple[int, ...], extra_siblings: Mapping[bytes, bytes]
    ) -> None:
        """Record the parts of an acknowledgement that apply only to some operations of ``batch``."""
        if extra_siblings and (batch.stragglers or not batch.replied) and all_valid(extra_siblings.values()):
            for key, record in extra_siblings.items():
                batch.extra_siblings[key] = merge(record, batch.extra_siblings.get(key, record))
        if failed and batch.rows:
            failed_rows = set(failed)
            failed = tuple(index for index, row in enumerate(batch.rows) if row in failed_rows)
        if failed and not batch.replied:
            batch.split_failed(failed)
        failed_indices = dict.fromkeys(failed)
        for index, straggler in batch.stragglers.items():
            if index in failed_indices:
                straggler.mark_lost(node)
            else:
                straggler.mark_answered(node)

    def on_links_lost(self, nodes: Sequence[NodeIndex], now: float, out: Effects) -> None:
        """Stop waiting for ``nodes`` in every batch."""
        self._relays.on_relays_lost(nodes)
        for batch in list(self.in_flight.values()):
            if batch.mark_all_lost(nodes):
                for straggler in batch.stragglers.values():
                    straggler.mark_all_lost(nodes)
                self._check_quorums(batch, now, out)

    def check_deadlines(self, now: float, out: Effects) -> None:
        """Complete the batches that wait only for unresponsive nodes, and time out those past their deadline."""
        for batch in list(self.in_flight.values()):
            if now >= batch.deadline:
                for each in (batch, *batch.stragglers.values()):
                    self._expire(each, now, out)
                batch.release(self._links)
                self._relays.on_batch_expired(batch.id)
                del self.in_flight[batch.id]
            else:
                self._check_quorums(batch, now, out)
                self._deadline_timer.wake_by(batch.deadline)

    def _on_local_durable(self, batch: WriteBatch, durable: bool, now: float, out: Effects) -> None:
        mark = WriteBatch.mark_answered if durable else WriteBatch.mark_lost
        mark(batch, self._me)
        if batch.stragglers:
            for straggler in batch.stragglers.values():
                mark(straggler, self._me)
        self._check_quorums(batch, now, out)

    def _check_quorums(self, batch: WriteBatch, now: float, out: Effects) -> None:
        """Evaluate the quorums of a batch and of the operations that were split off from it (its stragglers).

        After the reply, keep only the state that is needed for late responses.
        """
        all_replied = True
        if batch.stragglers:
            for straggler in batch.stragglers.values():
                if not straggler.replied:
                    self._check_quorum(straggler, now, out)
                if not straggler.awaited:
                    self.in_flight.pop(batch.id, None)
                all_replied = all_replied and straggler.replied
        if not batch.replied:
            self._check_quorum(batch, now, out)
        if not batch.awaited:
            self.in_flight.pop(batch.id, None)
        elif batch.replied and all_replied:
            batch.retire(now)
            self._deadline_timer.wake_by(batch.deadline)

    def _check_quorum(self, batch: WriteBatch, now: float, out: Effects) -> None:
        responsive = self._links.responsive(now)
        state = batch.quorum_state(responsive)
        if state is QuorumState.MET:
            if not self._possibly_newer_nodes(batch) & responsive:
                self._complete(batch, now, out)
        elif state is QuorumState.FAILED:
            self._quorum_missed(batch, "too few replicas acknowledged", now, out)

    def _possibly_newer_nodes(self, batch: WriteBatch) -> NodeMask:
        """Return the mask of the awaited nodes that may hold versions which the coordinator lacks.

        This matters only for writes that were sent without a context. Such a write should replace those versions too.
        A node that has just reconnected may have accepted writes during the network partition, and no quorum sees these
        writes until anti-entropy has run. If other nodes are writing the key concurrently, any replica may have newer
        versions.
        """
        if not (self._contested_keys.keys or self._replica.unreconciled_peers):
            return 0
        is_contested = self._contested_keys.contains_any(batch.versions.located.engine_keys)
        peers = batch.awaited & ~self._my_bit
        possibly_newer = peers if is_contested else peers & self._replica.unreconciled_peers
        return possibly_newer if possibly_newer and None in batch.columns.contexts else 0

    def _expire(self, batch: WriteBatch, now: float, out: Effects) -> None:
        if not batch.replied and batch.requirement.met_by(batch.answered):
            self._complete(batch, now, out)
        elif not batch.replied:
            self._quorum_missed(batch, "the deadline passed", now, out)

    def _quorum_missed(self, batch: WriteBatch, cause: str, now: float, out: Effects) -> None:
        """Reply after a missed quorum.

        The reply is a ``degraded`` success if the quorum was best-effort and at least one replica has the write on
        disk. Otherwise it is a ``timeout`` error.
        """
        if batch.answered and not batch.requirement.is_strict:
            self._complete(batch, now, out)
            return
        batch.replied = True
        required, acks = batch.requirement.needed, batch.answered.bit_count()
        refusal = _REJECTED if batch.is_rejected else ""
        error = RequestTimeout(
            f"{cause}: {acks} of {required}{refusal}; {_MAY_APPLY}",
            details={"cause": cause, "acks": acks},
        )
        self._replies.fail(batch.columns, error, now - batch.started, out)

    def _complete(self, batch: WriteBatch, now: float, out: Effects) -> None:
        batch.replied = True
        if batch.extra_siblings and batch.keyspace.typed:
            self._repeat_typed_write(batch, now, out)
        elif batch.extra_siblings:
            self._repeat_write(batch, now, out)
        elif not (batch.awaited & ~self._my_bit or batch.lost or batch.versions.is_repeat):
            self._contested_keys.remove(batch.versions.located.engine_keys)
        tokens = batch.versions.tokens
        self._metrics.quorums(batch.columns.kind, MODE).observe(now - batch.started, len(tokens))
        self._replies.settle(batch, tokens, None, batch.keyspace, now, out)

    def _repeat_write(self, batch: WriteBatch, now: float, out: Effects) -> None:
        """Repeat writes so that they also replace the versions that replicas reported and this node did not have.

        This applies only to writes without a causal context. The repeated writes move to a new batch.

        A write is skipped if a newer write has already replaced it. The replicas report the same missing versions for
        the newer write, so repeating the newer write replaces those versions.
        """
        versions = batch.versions
        keys, contexts = versions.located.engine_keys, versions.located.columns.contexts
        reported = [index for index, key in enumerate(keys) if key in batch.extra_siblings and contexts[index] is None]
        stored_records = self._replica.current_records([keys[index] for index in reported])
        known: dict[int, bytes | None] = {}
        for index, stored in zip(reported, stored_records, strict=True):
            record = stored and merge(stored, batch.extra_siblings[keys[index]])
            if record and has_dot(record, versions.records[index][DOT_BEGIN:DOT_END]):
                known[index] = record
        if not known:
            return
        part = versions.located.select(list(known))
        batch.keep([index for index in range(len(keys)) if index not in known])
        _reduce_deadline(part.columns, now - batch.started)
        repeated = self._version_factory.make(part, list(known.values()), versions.wall_ms, out)
        self._replicate(repeated._replace(previous=None, is_repeat=True), batch.keyspace, batch.requirement, now, out)

    def _repeat_typed_write(self, batch: WriteBatch, now: float, out: Effects) -> None:
        """Repeat the removals that missed versions which replicas reported. The repeated writes move to a new batch."""
        versions = batch.versions
        if records := self._typed_version_factory.repeat(versions, batch.extra_siblings):
            repeated = versions.select(list(records))._replace(records=list(records.values()), is_repeat=True)
            batch.keep([index for index in range(len(versions.records)) if index not in records])
            _reduce_deadline(repeated.located.columns, now - batch.started)
            self._replicate(repeated, batch.keyspace, batch.requirement, now, out)


def _blind_deletes(columns: RequestColumns) -> list[int]:
    """Return the indices of the deletes whose causal context is empty."""
    operations = enumerate(zip(columns.values, columns.contexts, strict=True))
    return [index for index, (value, context) in operations if value is None and context == b""]


def _reduce_deadline(columns: RequestColumns, seconds: float) -> None:
    """Subtract ``seconds`` of waiting from the operations' deadline, leaving at least 1 ms."""
    remaining_ms = columns.options.deadline_ms - ceil(seconds * 1000)
    columns.options = columns.options._replace(deadline_ms=max(remaining_ms, 1))
