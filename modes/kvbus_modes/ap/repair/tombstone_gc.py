"""Tombstone garbage collection, which removes deleted and expired records from all nodes together.

A tombstone keeps an old value from being resurrected, so it may be removed only when no old value remains anywhere.
Once a record has been deleted or expired for the grace period, it is collected in these steps:

1. An owner asks *every* member whether it has exactly this record or no record (the first round).
2. The owner pauses, and waits until all frames that the members had sent by the first round have been delivered.
3. The owner asks every member again (the second round).
4. If all members agreed in both rounds, each member purges the record, unless the record has changed since.

The first owner of a partition starts the collection. Each further owner waits one more grace period and then starts a
collection too, because the first owner may have lost the record. After a node has purged a record, another node that
purges slightly later may send the record back. The record is then collected again.

Source: PEER_PROTOCOL.md, "Tombstone garbage collection".
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from math import inf

from kvbus.core.keyspace import partition_of_key
from kvbus.core.merkle import fingerprint
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import ReadOnly
from kvbus.ports.mode import ModeContext
from kvbus.wire.peer_frames import Head, pack_head
from kvbus_modes.ap.repair import anti_entropy_frames as frames
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.background import BackgroundTasks, PeerRequest, Work
from kvbus_modes.ap.repair.delivery_tracking import DeliveryTracker
from kvbus_modes.ap.repair.durability import until_durable
from kvbus_modes.ap.replica.ownership import Ownership
from kvbus_modes.ap.replica.peer_requests import send_if_durable
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.expiry import dead_since

COLLECTION_JOB = "collection"
_LONGEST_PAUSE_SECONDS = 30.0
_ASKED_KEYS = 256
"""The number of keys in one COLLECT request, which is about 1 ms of work for each member."""
_MAX_KEYS = 1 << 16
"""The most keys in one collection. The remaining keys wait for a later one."""

Fingerprints = dict[bytes, int]
"""Fingerprints of records by engine key."""


class TombstoneCollector:
    """Runs the collections that this node initiates, and responds to those of other members."""

    def __init__(
        self,
        context: ModeContext,
        replica: Replica,
        background: BackgroundTasks,
        anti_entropy: AntiEntropy,
        ownership: Ownership,
        new_batch: Callable[[], BatchId],
    ) -> None:
        self._context = context
        self._replica = replica
        self._background = background
        self._trees = anti_entropy.trees
        self._ownership = ownership
        self._new_batch = new_batch
        # The topology epoch under which the members agreed.
        self._epoch = context.topology.epoch
        self._grace_ms = context.tombstone_grace_seconds * 1000
        self._pause_seconds = min(_LONGEST_PAUSE_SECONDS, context.tombstone_grace_seconds / 2)
        self.every_seconds = self._pause_seconds / 2
        # The records that all members agreed to in the first round, and the time of the second round. The time is
        # infinity until the second round is scheduled.
        self._agreed: Fingerprints = {}
        self._second_round_at = inf
        # The time of the next scan for collectable records in partitions that have no other owner.
        self._next_scan_at = -inf
        # Maps each member to the time of its last COLLECT request. That member's second round can succeed only after
        # all frames that this node sent before that time have been delivered.
        self._asked_at: dict[NodeIndex, float] = {}
        self._deliveries = DeliveryTracker(background, anti_entropy.any_space)
        # The records that all members agreed to in both rounds.
        self._to_purge: list[Fingerprints] = []
        # Two node masks. ``_asked`` is the member whose response is awaited, and ``_waits_for`` holds the members that
        # blocked the last collection.
        self._asked = 0
        self._waits_for = 0

    def begin(self, tick: Tick, out: Effects) -> None:
        """Start the first or the second round of a collection, if one is due."""
        if self._epoch != self._context.topology.epoch:
            self._epoch, self._agreed = self._context.topology.epoch, {}
        if COLLECTION_JOB not in tick.jobs:
            return
        if self._deliveries.proven_at < max(self._asked_at.values(), default=-inf):
            self._deliveries.confirm(self._others(), tick.now, out)
        if self._background.peers(COLLECTION_JOB):
            return
        heads = [] if self._agreed else self._due(tick.wall_ms)
        self._waits_for, self._asked = self._asked, 0
        if not heads and not self._agreed:
            self._waits_for = 0
            if tick.now >= self._next_scan_at:
                self._next_scan_at = tick.now + self._context.tombstone_grace_seconds
                alone = [head for head in sorted(self._replica.changes.written) if self._is_sole_owner(head)]
                self._begin(self._update_trees(alone), out)
        elif away := self._unavailable():
            self._waits_for, self._agreed = away, {}
        elif heads:
            self._begin(self._first_round(heads, tick.wall_ms), out)
            self._second_round_at = inf
        elif self._second_round_at == inf:
            self._second_round_at = tick.now + self._pause_seconds
            self._asked_at[self._context.me] = tick.now
        elif tick.now >= self._second_round_at and self._has_delivered(self._context.me):
            agreed, self._agreed = self._agreed, {}
            self._begin(self._second_round(agreed), out)

    def proceed(self, out: Effects) -> None:
        """Purge the records that were agreed on in both rounds, on all members."""
        while self._to_purge:
            agreed = self._to_purge.pop()
            frame = self._head(frames.PURGE, self._new_batch()) + frames.fingerprints_payload(agreed)
            for peer in self._others():
                out.send_peer(peer, frame)
            self._purge(agreed, out)

    def serve(self, peer: NodeIndex, head: Head, frame: bytes, tick: Tick, out: Effects) -> None:
        """Respond to COLLECT with the keys that this node agrees to remove, or carry out a PURGE.

        A COLLECT without keys asks whether all frames that this node sent before the peer's last query have been
        delivered.

        Raises:
            PeerProtocolError: The frame violates the protocol.
        """
        fingerprints = frames.read_fingerprints(frame)
        if head.kind == frames.PURGE:
            if head.epoch == self._context.topology.epoch:
                # If the topology epochs differ, a member may have joined that was not asked, so the PURGE is ignored.
                self._purge(fingerprints, out)
            return
        records, damage = self._replica.read(list(fingerprints), out)
        if fingerprints:
            self._asked_at[peer] = tick.now
        is_same = head.epoch == self._context.topology.epoch
        if (
            damage
            or self._ownership.pending_takeovers
            or not is_same
            or not (fingerprints or self._has_delivered(peer))
        ):
            out.send_peer(peer, self._head(frames.ANSWER, head.batch, frames.CANNOT_READ))
            return
        latest = tick.wall_ms - self._grace_ms
        agreed = bytes(
            record is None or (fingerprint(key, record) == expected and dead_since(record) <= latest)
            for (key, expected), record in zip(fingerprints.items(), records, strict=True)
        )
        # Wait for the fsync before responding. Until a tombstone or a purge is durable, a power failure could bring
        # back the old value.
        answer = self._head(frames.ANSWER, head.batch) + agreed
        self._replica.when_synced(partial(send_if_durable, peer, answer), tick.now, out)

    def status(self) -> dict[str, int]:
        """Return a named gauge for each member that is blocking the collection."""
        return {f"collection_waits_for_{name}": 1 for name in self._context.topology.names(self._waits_for)}

    def _has_delivered(self, requester: NodeIndex) -> bool:
        return self._deliveries.proven_at >= self._asked_at.get(requester, inf)

    def _due(self, wall_ms: int) -> list[tuple[bytes, float]]:
        """Return the key prefix of each partition that may have collectable records, with its cut-off time.

        A record is collectable if it was deleted or expired no later than the cut-off time.
        """
        found: list[tuple[bytes, float]] = []
        for head, first in self._trees.earliest_expiry.items():
            owners = self._owners(head)
            if self._context.me in owners:
                latest = wall_ms - self._grace_ms * (1 + owners.index(self._context.me))
                if first <= latest:
                    found.append((head, latest))
        return found

    def _owners(self, head: bytes) -> Sequence[NodeIndex]:
        return self._context.topology.owners[partition_of_key(head)]

    def _is_sole_owner(self, head: bytes) -> bool:
        return list(self._owners(head)) == [self._context.me]

    def _unavailable(self) -> int:
        """Return the mask of the members that cannot be asked, including this node if it is rebuilding."""
        away = sum(1 << peer for peer in self._others()) & ~self._context.links.reachable()
        return away | self._replica.is_filling << self._context.me

    def _others(self) -> list[NodeIndex]:
        return [node for node in self._context.topology.state.living() if node != self._context.me]

    def _begin(self, work: Work, out: Effects) -> None:
        self._background.begin(COLLECTION_JOB, self._context.me, work, out, urgent=False)

    def _update_trees(self, heads: Sequence[bytes]) -> Work:
        """Update the trees of partitions that have no other owner. Anti-entropy does this for all other partitions."""
        for head in heads:
            yield from self._trees.tree(head)
        return b""

    def _first_round(self, heads: Sequence[tuple[bytes, float]], wall_ms: int) -> Work:
        found: Fingerprints = {}
        epoch, rollbacks = self._epoch, self._replica.rollbacks
        for head, latest in heads:
            if self._is_sole_owner(head):
                yield from self._update_trees([head])
            if len(found) < _MAX_KEYS:
                yield from self._trees.read_with_expiry(head, partial(_choose, found, latest))
        yield from until_durable(self._replica, rollbacks)
        agreed: Fingerprints = {}
        for part in _parts(found):
            agreed |= yield from self._ask(part)
            yield None
        self._agreed = agreed if epoch == self._epoch else {}
        return b""

    def _second_round(self, found: Fingerprints) -> Work:
        epoch = self._epoch
        for peer in self._others():
            self._asked = 1 << peer
            yield PeerRequest(frames.COLLECT, 0, frames.fingerprints_payload({}), peer)
        for part in _parts(found):
            agreed = yield from self._ask(part)
            if agreed and epoch == self._context.topology.epoch:
                self._to_purge.append(agreed)
            yield None
        return b""

    def _ask(self, fingerprints: Fingerprints) -> Generator[PeerRequest | None, bytes, Fingerprints]:
        """Return the entries of ``fingerprints`` that every other member agrees to remove."""
        for peer in self._others():
            if fingerprints:
                self._asked = 1 << peer
                answer = yield PeerRequest(frames.COLLECT, 0, frames.fingerprints_payload(fingerprints), peer)
                fingerprints = {
                    key: expected
                    for (key, expected), agrees in zip(fingerprints.items(), answer, strict=False)
                    if agrees
                }
        self._asked = 0
        return fingerprints

    def _purge(self, fingerprints: Fingerprints, out: Effects) -> None:
        """Remove the keys whose records have not changed."""
        found = {
            key: record
            for key, record in zip(fingerprints, self._replica.present(list(fingerprints)), strict=True)
            if record is not None and fingerprint(key, record) == fingerprints[key]
        }
        with suppress(ReadOnly):
            count = self._replica.forget(list(found), list(found.values()))
            self._context.metrics.collected_keys_total += count
            out.commit = out.commit or count > 0

    def _head(self, kind: int, batch: int, flags: int = 0) -> bytes:
        return pack_head(kind, space=0, batch=batch, epoch=self._context.topology.epoch, flags=flags)


def _choose(found: Fingerprints, latest: float, pairs: Sequence[tuple[bytes, bytes]]) -> None:
    """Add the records that were deleted or expired no later than ``latest`` to ``found``, until it is full."""
    for key, record in pairs:
        if dead_since(record) <= latest and len(found) < _MAX_KEYS:
            found[key] = fingerprint(key, record)


def _parts(fingerprints: Fingerprints) -> list[Fingerprints]:
    items = list(fingerprints.items())
    return [dict(items[at : at + _ASKED_KEYS]) for at in range(0, len(items), _ASKED_KEYS)]
