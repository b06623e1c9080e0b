"""Repair of corrupt local records, which are read from all other replicas, merged and stored again.

A node that cannot read a record no longer knows which writes it acknowledged. Reading one other replica is not enough
to recover those writes. With W = 2 and N = 3, for example, the second copy of a version may be on either of the other
replicas. A corrupt record is therefore replaced only after *all* other replicas have been read. Until then, this node
serves no reads of the key and acknowledges no writes to it.

Three events trigger a repair. They differ in what happens if the record is also corrupt on a second replica:

- This node coordinates a put or a delete, which waits for the repair. A second corrupt replica is skipped, except that
  a delete without a causal context then fails.
- Another node sends records in a WRITE frame. This node rejects the corrupt keys and repairs them in the background. A
  second corrupt replica is skipped, except that a delete with an empty context then does not overwrite the key.
- A read finds the corruption and starts a background repair. A second corrupt replica makes the repair fail, because
  no client has asked to overwrite the key.

If too few intact replicas remain, reads therefore report the corruption until the key is overwritten.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import reduce
from typing import Final

from kvbus.core.columns import pack_column
from kvbus.core.keyspace import partition_of_key
from kvbus.core.links import Links
from kvbus.core.locator import Located
from kvbus.core.metrics import Metrics
from kvbus.core.quorum import ReplicaSet, mask_of
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex, NodeMask
from kvbus.errors import PeerProtocolError, ReadOnly
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.deadline_timer import TIMER_RESOLUTION_SECONDS, DeadlineTimer, round_up_to
from kvbus_modes.ap.frames import READ, REPAIR, UNREADABLE
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.incoming import all_valid
from kvbus_modes.ap.versions.record import removes_nothing
from kvbus_modes.ap.versions.siblings import EpochLease, merge

REPAIR_SECONDS = 1.0
"""The timeout of a repair."""
_DEADLINE_SHARE = 0.5
_MAX_QUEUED = 1024
_KEYS_AT_ONCE = 64

RepairCallback = Callable[[Mapping[bytes, None] | None, float, Effects], None]
"""The callback that is called once when a repair finishes.

Its first argument is None if a replica did not respond. Otherwise that argument holds the keys that are also corrupt on
another replica. If there is no other replica, it holds all keys.
"""


@dataclass(slots=True, eq=False)
class Repair:
    """A repair in flight for keys of one replica set, with the responses so far from the nodes in ``others``.

    The keys in ``overwritten`` are being overwritten, so they are repaired even if another replica is also corrupt.
    """

    keys: list[bytes]
    others: ReplicaSet
    deadline: float
    _: KW_ONLY
    overwritten: Container[bytes]
    on_done: RepairCallback | None
    id: BatchId = field(default=BatchId(0))
    awaited: NodeMask = 0
    responses: dict[NodeIndex, list[bytes | None]] = field(default_factory=dict[NodeIndex, list[bytes | None]])
    # The keys that are also corrupt on another node. The intact replicas may lack some of their versions.
    corrupt_elsewhere: dict[bytes, None] = field(default_factory=dict[bytes, None])

    def round_keys(self) -> list[bytes]:
        return self.keys[:_KEYS_AT_ONCE]

    def merge_responses(self) -> tuple[list[bytes], list[bytes], int]:
        """Return the keys that can be repaired, their merged records and the number of keys that this round covers.

        A response may be truncated if its records did not all fit in one frame.

        Raises:
            ValueError: The siblings cannot be merged into one record.
        """
        merged: dict[bytes, bytes] = {}
        columns = self.responses.values()
        for key, records in zip(self.keys, zip(*columns, strict=False), strict=False):
            if UNREADABLE in records:
                self.corrupt_elsewhere[key] = None
            if any(records) and (key in self.overwritten or key not in self.corrupt_elsewhere):
                merged[key] = reduce(merge, filter(None, records))
        return list(merged), list(merged.values()), min(map(len, columns))


class CorruptionRepairer:
    """All repairs of this node's corrupt records."""

    def __init__(
        self,
        *,
        replica: Replica,
        lease: EpochLease,
        links: Links,
        deadline_timer: DeadlineTimer,
        metrics: Metrics,
        topology: Topology,
        new_batch_id: Callable[[], BatchId],
    ) -> None:
        self._replica = replica
        self._epoch_lease = lease
        self._links = links
        self._deadline_timer = deadline_timer
        self._metrics = metrics
        self._topology = topology
        self._new_batch_id = new_batch_id
        self._me = links.me
        self.in_flight: Final[dict[BatchId, Repair]] = {}
        # The keys queued for background repair. The value is true if the key is being overwritten.
        self.queued: Final[dict[bytes, bool]] = {}
        self._background_repair: Repair | None = None

    def after_read(self, keys: Sequence[bytes], records: Sequence[bytes | None]) -> None:
        """Queue a background repair for each of ``keys`` that a read's ``records`` mark as corrupt."""
        for key, record in zip(keys, records, strict=True):
            if record == UNREADABLE:
                self._enqueue(key, False)

    def after_write(self, keys: Sequence[bytes], records: Sequence[bytes], saw_nothing: bool) -> None:
        """Queue a background repair of ``keys``, for which a WRITE of ``records`` was rejected.

        ``saw_nothing`` is true if all records are deletes with an empty context.
        """
        for key, record in zip(keys, records, strict=True):
            self._enqueue(key, not saw_nothing and not removes_nothing(record))

    def before_write(self, located: Located, on_done: RepairCallback, now: float, out: Effects) -> None:
        """Repair the keys of puts or deletes, and then call ``on_done``.

        The repair takes at most half of the operations' timeout. If there is no other replica, ``on_done`` is called
        immediately.
        """
        others = located.replicas.without(self._me)
        if others.mask:
            keys, columns = list(dict.fromkeys(located.engine_keys)), located.columns
            deadline = now + min(columns.options.deadline_ms * (_DEADLINE_SHARE / 1000), REPAIR_SECONDS)
            operations = zip(located.engine_keys, columns.values, columns.contexts, strict=True)
            overwritten = {key for key, value, context in operations if value is not None or context}
            self._query_replicas(Repair(keys, others, deadline, overwritten=overwritten, on_done=on_done), now, out)
        else:
            on_done(dict.fromkeys(located.engine_keys), now, out)

    def start_queued(self, now: float, out: Effects) -> None:
        """Start the next background repair, unless one is running."""
        while self.queued and self._background_repair is None:
            first, is_overwritten = next(iter(self.queued.items()))
            replicas = self._replicas_of(first)
            similar = [
                key
                for key, flag in self.queued.items()
                if flag is is_overwritten and self._replicas_of(key) is replicas
            ]
            keys = similar[:_KEYS_AT_ONCE]
            for key in keys:
                del self.queued[key]
            others = replicas.without(self._me)
            if replicas.mask >> self._me & 1 and others.mask:
                self._background_repair = Repair(
                    keys, others, now + REPAIR_SECONDS, overwritten=keys if is_overwritten else (), on_done=None
                )
                if not self._query_replicas(self._background_repair, now, out):
                    # The remaining keys wait for the next tick.
                    return

    def on_response(
        self, node: NodeIndex, batch_id: BatchId, records: list[bytes | None], now: float, out: Effects
    ) -> None:
        """Handle another replica's response.

        Raises:
            PeerProtocolError: The response does not match the request. The repair fails.
        """
        repair = self.in_flight[batch_id]
        if not repair.awaited >> node & 1:
            return
        self._links.settled(node)
        repair.awaited &= ~(1 << node)
        if not 0 < len(records) <= len(repair.round_keys()) or not all_valid(filter(None, records)):
            self._finish(repair, False, now, out)
            raise PeerProtocolError("a READ_ANSWER must hold valid records, at least one and no more than requested")
        repair.responses[node] = records
        if not repair.awaited:
            self._store(repair, now, out)

    def on_links_lost(self, nodes: Sequence[NodeIndex], now: float, out: Effects) -> None:
        """Fail the repairs that are waiting for one of ``nodes``."""
        lost = mask_of(nodes)
        failed = [repair for repair in self.in_flight.values() if repair.awaited & lost]
        for repair in failed:
            # Stop waiting for the lost nodes before finishing any repair. A lost link has already reset its count of
            # outstanding requests. Cancelling the old requests as well would wrongly subtract from the count of newer
            # requests.
            repair.awaited &= ~lost
        for repair in failed:
            self._finish(repair, False, now, out)

    def check_deadlines(self, now: float, out: Effects) -> None:
        """Fail the repairs that have timed out or are waiting for an unresponsive node."""
        responsive = self._links.responsive(now)
        for repair in list(self.in_flight.values()):
            if now >= repair.deadline or repair.awaited & ~responsive:
                self._finish(repair, False, now, out)
            else:
                self._deadline_timer.wake_by(round_up_to(repair.deadline, TIMER_RESOLUTION_SECONDS))

    def _enqueue(self, key: bytes, is_overwritten: bool) -> None:
        # A key that does not fit in the queue is repaired only when it is accessed again.
        if len(self.queued) < _MAX_QUEUED or key in self.queued:
            self.queued[key] = is_overwritten or self.queued.get(key, False)

    def _replicas_of(self, key: bytes) -> ReplicaSet:
        topology = self._topology
        return topology.groups[topology.group_of[partition_of_key(key)]]

    def _query_replicas(self, repair: Repair, now: float, out: Effects) -> bool:
        """Request the next keys from all other replicas. If one is unresponsive, fail the repair and return False."""
        if repair.others.mask & ~self._links.responsive(now):
            self._finish(repair, False, now, out)
            return False
        repair.id, repair.responses, repair.awaited = self._new_batch_id(), {}, repair.others.mask
        self.in_flight[repair.id] = repair
        self._deadline_timer.wake_by(round_up_to(repair.deadline, TIMER_RESOLUTION_SECONDS))
        head = pack_head(READ, space=0, batch=repair.id, epoch=self._topology.epoch, flags=REPAIR)
        frame = head + pack_column(repair.round_keys())
        for node in repair.others.nodes:
            out.send_peer(node, frame)
            self._links.expect_response(node, now)
        return True

    def _store(self, repair: Repair, now: float, out: Effects) -> None:
        """Store the merged records of this round, and request the remaining keys."""
        try:
            keys, records, count = repair.merge_responses()
            self._replica.repair(keys, records, out)
        except ReadOnly, ValueError:
            self._finish(repair, False, now, out)
            return
        if self._epoch_lease.saved_floor is not None or any(map(self._epoch_lease.continues, records)):
            # The corrupt record may have been the only copy of versions that this node issued. End the lease, which
            # makes later writes use a new version epoch, so that the identifiers of those versions are not issued
            # again.
            self._epoch_lease.end()
        self._metrics.repaired_records_total += len(keys)
        del self.in_flight[repair.id]
        repair.keys = repair.keys[count:]
        if repair.keys:
            self._query_replicas(repair, now, out)
        else:
            self._finish(repair, True, now, out)

    def _finish(self, repair: Repair, succeeded: bool, now: float, out: Effects) -> None:
        self.in_flight.pop(repair.id, None)
        for node in repair.others.nodes:
            if repair.awaited >> node & 1:
                self._links.cancel_request(node)
        repair.awaited = 0
        if repair is self._background_repair:
            self._background_repair = None
        if repair.on_done is not None:
            repair.on_done(repair.corrupt_elsewhere if succeeded else None, now, out)
