"""Rebalancing on the target node, which first copies a partition and then takes it over.

A move transfers a partition from its source to its target in two phases:

- Copy: The target copies all records from an owner, which continues to serve requests. The topology then makes the
  target an owner.
- Takeover: The source no longer counts towards quorums, and it sends the records written since the copy began. If the
  source has lost its list of those keys, the two replicas are reconciled again instead.

If the source is lost or rebuilding, the target reconciles with all other owners. Both phases restart after any
interruption, and they then transfer only the missing records. The target sends nothing, because the source's disk may
be full.

An added replica has no source. It reconciles with a majority of the former owners, overall and in its own data centre.
These owners have every write that a majority has acknowledged, so the takeover does not wait for a failed owner.

If the source is corrupt, another owner supplies the copy. At the takeover, the source sends the records that it can
still read, and the target reconciles with all other owners. If the target's own replica is corrupt, the target drops
that replica and starts again.
"""

from collections.abc import Generator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.core.pacing import WorkKind
from kvbus.core.quorum import majority, mask_of
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import partitions_to_copy, source_of
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import CorruptionError, ReadOnly
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.anti_entropy_frames import CHANGED, LACKS, LIST_ID_BYTES, numbers
from kvbus_modes.ap.repair.background import BackgroundTasks, PeerCannotServe, PeerCorrupt, PeerRequest, Work
from kvbus_modes.ap.repair.hinted_handoff import HintedHandoff
from kvbus_modes.ap.repair.partition_streaming import receive
from kvbus_modes.ap.repair.reconciliation import Direction
from kvbus_modes.ap.replica.ownership import Ownership

_COPY, _TAKE_OVER, _DISCARD = "copy", "take over", "discard"


@dataclass(slots=True)
class _Progress:
    """The progress of one partition's move.

    A restarted move gets a new ``_Progress`` object. A task that still holds the old object is obsolete.
    """

    # Maps (peer, keyspace number) to the ID of the peer's list of changed keys. That list covers every key that the
    # local replica may lack.
    change_list_ids: dict[tuple[NodeIndex, int], bytes] = field(default_factory=dict[tuple[NodeIndex, int], bytes])
    # The peers that have sent all their readable records since the takeover.
    drained_peers: set[NodeIndex] = field(default_factory=set[NodeIndex])
    # The drained peers whose replicas were complete.
    complete_peers: NodeMask = 0
    # The partition's owners before the takeover, or 0 if the move has restarted since.
    former_owners: NodeMask = 0
    corrupt_peers: set[NodeIndex] = field(default_factory=set[NodeIndex])
    # Whether the local replica must be dropped before the move continues.
    is_locally_corrupt: bool = False
    # Whether a corrupt local replica was dropped. That replica may have held writes that the source never had, so this
    # node must also reconcile with the other owners.
    was_locally_corrupt: bool = False


class Rebalancer:
    """Tracks the partitions that this node has copied, and the peers that must still send data for a takeover."""

    def __init__(
        self,
        topology: Topology,
        keyspaces: Mapping[str, Keyspace],
        ownership: Ownership,
        links: Links,
        background_tasks: BackgroundTasks,
        anti_entropy: AntiEntropy,
        hinted_handoff: HintedHandoff,
    ) -> None:
        self._topology = topology
        self._keyspaces = keyspaces
        self._ownership = ownership
        self._links = links
        self._me = links.me
        self._background_tasks = background_tasks
        self._trees, self._reconciler = anti_entropy.trees, anti_entropy.reconciler
        self._hinted_handoff = hinted_handoff
        # The partitions whose copy phase is complete. Each has an entry in ``_progress``.
        self.copied: set[int] = set()
        self._progress: dict[int, _Progress] = {}

    def start_due_tasks(self, out: Effects) -> None:
        """Start or resume all moves to this node."""
        takeovers, incoming = self._ownership.pending_takeovers, partitions_to_copy(self._topology.state, self._me)
        # Cancelled moves are forgotten, because their copied records will be removed.
        self._progress = {each: self._progress.get(each) or _Progress() for each in (*takeovers, *incoming)}
        self.copied.intersection_update(self._progress)
        for partition in incoming:
            progress = self._progress[partition]
            progress.drained_peers.clear()
            progress.complete_peers, progress.former_owners = 0, mask_of(self._topology.owners[partition])
        for partition in list(takeovers):
            self._finish_takeover_if_drained(partition)
        for peer in sorted({peer for partition in takeovers for peer in self._sources(partition)}):
            self._start(_TAKE_OVER, peer, self._take_over(peer), out)
        sources = dict.fromkeys(self._copy_source(partition) for partition in incoming if partition not in self.copied)
        for peer in sorted(source for source in sources if source is not None):
            self._start(_COPY, peer, self._copy(peer), out)
        if any(progress.is_locally_corrupt for progress in self._progress.values()):
            self._start(_DISCARD, self._me, self._discard(), out)
        self.check_invariants()

    def check_invariants(self) -> None:
        """Assert that a partition counts as copied only while it is moving here and its local replica is intact."""
        assert self.copied <= self._progress.keys(), "a partition counts as copied although it is not moving here"
        assert not any(self._progress[each].is_locally_corrupt for each in sorted(self.copied)), "a copy is corrupt"

    def _start(self, name: str, peer: NodeIndex, work: Work, out: Effects) -> None:
        if self._links.reachable() >> peer & 1 and peer not in self._background_tasks.peers(name):
            self._background_tasks.start(name, peer, work, out, kind=WorkKind.TRANSFER)

    def _other_owners(self, partition: int) -> list[NodeIndex]:
        others = self._topology.member_mask & ~(1 << self._me)
        return [owner for owner in self._topology.owners[partition] if others >> owner & 1]

    def _sources(self, partition: int) -> list[NodeIndex]:
        """Return the peers to reconcile with before this node counts as a replica of the partition."""
        source, drained_peers = (
            self._ownership.pending_takeovers.get(partition),
            self._progress[partition].drained_peers,
        )
        if source is not None and source not in drained_peers:
            return [source]
        return [owner for owner in self._other_owners(partition) if owner not in drained_peers]

    def _copy_source(self, partition: int) -> NodeIndex | None:
        """Return the node to copy from. This is the source, or the best owner if the source is corrupt or lost."""
        source = source_of(self._topology.state, partition, self._me)
        corrupt = self._progress[partition].corrupt_peers
        if source is not None and source not in corrupt:
            return source
        # A copy takes long, so a moment of silence must not change its source.
        intact = [owner for owner in self._links.ranked(self._other_owners(partition), -inf) if owner not in corrupt]
        if not intact:
            # Reads and writes repair corrupt records, so the next round tries all owners again.
            corrupt.clear()
        return intact[0] if intact else None

    def _copy(self, peer: NodeIndex) -> Work:
        for partition in partitions_to_copy(self._topology.state, self._me):
            progress = self._progress.get(partition)
            if (
                not progress
                or progress.is_locally_corrupt
                or partition in self.copied
                or self._copy_source(partition) != peer
            ):
                continue
            try:
                for keyspace in list(self._keyspaces.values()):
                    list_id = yield from self._fetch_changed(keyspace, partition)
                    yield from self._reconciler.stream_if_empty(peer, keyspace, partition)
                    yield from self._reconciler.reconcile(peer, keyspace, partition, Direction.FETCH)
                    progress.change_list_ids[peer, keyspace.space] = list_id
            except PeerCorrupt:
                progress.corrupt_peers.add(peer)
            except CorruptionError:
                self._restart_move(partition, is_locally_corrupt=True)
            else:
                if self._progress.get(partition) is progress:
                    self.copied.add(partition)
        return b""

    def _fetch_changed(self, keyspace: Keyspace, partition: int) -> Generator[PeerRequest | None, bytes, bytes]:
        """Fetch the records in the peer's list of changed keys, and return the ID of that list.

        Raises:
            CorruptionError: The request failed, and the local replica is corrupt.
            PeerCannotServe: The request failed for another reason.
        """
        try:
            return (yield PeerRequest(CHANGED, keyspace.space, numbers([partition])))
        except PeerCannotServe:
            # This node rejects a record whose local copy is corrupt, and only an owner repairs such records. Every
            # retry would fail in the same way, so check the local replica.
            yield from self._trees.tree(keyspace.engine_head(partition))
            raise

    def _take_over(self, peer: NodeIndex) -> Work:
        """Drain ``peer``, and start again at once if the topology has changed meanwhile.

        The peer refuses a request of another epoch. The next round may be a second away, and the partition has one
        replica fewer until then.
        """
        while True:
            epoch = self._topology.epoch
            try:
                yield from self._drain(peer)
            except PeerCannotServe:
                if epoch == self._topology.epoch:
                    raise
            if epoch == self._topology.epoch:
                return b""

    def _drain(self, peer: NodeIndex) -> Generator[PeerRequest | None, bytes]:
        for partition in list(self._progress):
            if partition not in self._ownership.pending_takeovers or peer not in self._sources(partition):
                continue
            progress = self._progress[partition]
            if progress.is_locally_corrupt:
                continue
            try:
                is_complete = yield from self._fetch_remaining(peer, partition, progress)
            except CorruptionError:
                self._restart_move(partition, is_locally_corrupt=True)
                continue
            if self._progress.get(partition) is progress:
                progress.drained_peers.add(peer)
                if is_complete and not progress.was_locally_corrupt:
                    progress.complete_peers |= 1 << peer
                self._finish_takeover_if_drained(partition)

    def _has_enough(self, partition: int, progress: _Progress) -> bool:
        """Return whether the takeover needs no further peer, because it has the source's data or a majority's."""
        if (source := self._ownership.pending_takeovers[partition]) is not None:
            return bool(progress.complete_peers >> source & 1)
        others = self._topology.groups[self._topology.group_of[partition]].without(self._me)
        # An added replica leaves all former owners in place, unlike the replacement of a lost one. A restart loses
        # the list of former owners, but none can be missing if the cluster has never lost a member.
        has_lost_members = self._topology.member_mask.bit_count() < len(self._topology.members)
        return (others.mask == progress.former_owners or not has_lost_members) and all(
            (progress.complete_peers & owners).bit_count() >= majority(owners)
            for owners in (others.mask, others.dc_masks.get(self._links.dc) or others.mask)
        )

    def _finish_takeover_if_drained(self, partition: int) -> None:
        progress = self._progress[partition]
        if partition not in self._ownership.pending_takeovers or progress.is_locally_corrupt:
            return
        if not self._has_enough(partition, progress) and self._sources(partition):
            return
        if progress.drained_peers and progress.drained_peers <= progress.corrupt_peers and partition not in self.copied:
            # No intact replica has been copied, so the local replica would report existing keys as absent. Ask all
            # peers again instead of finishing the takeover.
            progress.drained_peers.clear()
            return
        self._ownership.finish_takeover(partition)
        self.copied.discard(partition)
        del self._progress[partition]

    def _fetch_remaining(
        self, peer: NodeIndex, partition: int, progress: _Progress
    ) -> Generator[PeerRequest | None, bytes, bool]:
        """Fetch the records that the local replica lacks from ``peer``.

        Return whether the peer's replica is complete.
        """
        is_complete = True
        progress.corrupt_peers.discard(peer)
        for keyspace in list(self._keyspaces.values()):
            list_id = yield PeerRequest(CHANGED, keyspace.space, numbers([partition]))
            is_complete = is_complete and list_id[LIST_ID_BYTES:] != LACKS
            if list_id == progress.change_list_ids.get((peer, keyspace.space)):
                continue
            try:
                yield from self._reconciler.reconcile(peer, keyspace, partition, Direction.FETCH)
            except PeerCorrupt:
                is_complete = False
                progress.corrupt_peers.add(peer)
                with suppress(PeerCorrupt):
                    # A corrupt replica cannot be compared, but it sends all records that it can read.
                    yield from receive(keyspace, partition)
                    yield from self._reconciler.reconcile(peer, keyspace, partition, Direction.FETCH)
        return is_complete

    def _restart_move(self, partition: int, *, is_locally_corrupt: bool) -> None:
        if partition in self._progress:
            self._progress[partition] = _Progress(is_locally_corrupt=is_locally_corrupt, was_locally_corrupt=True)
            self.copied.discard(partition)

    def _discard(self) -> Work:
        """Drop the corrupt local replicas.

        They may hold hints or new writes, so their readable records are sent to other nodes first.
        """
        for partition in [partition for partition, progress in self._progress.items() if progress.is_locally_corrupt]:
            with suppress(ReadOnly, PeerCannotServe):
                for keyspace in list(self._keyspaces.values()):
                    if partition not in self._progress:
                        break
                    receivers = self._other_owners(partition) or self._sources(partition)
                    yield from self._hinted_handoff.discard_corrupt(keyspace.engine_head(partition), receivers)
                self._restart_move(partition, is_locally_corrupt=False)
        return b""
