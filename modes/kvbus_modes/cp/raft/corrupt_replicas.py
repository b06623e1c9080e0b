"""Repair of CP replicas with corrupt tables: the replica is discarded, and the leader rebuilds it.

1. A read that encounters corruption marks its Raft group as suspect. A scan of the group's data checks the suspicion.
2. A corrupt leader transfers its leadership. A corrupt follower sends the leader REBUILD_REQUEST every second.
3. The leader scans its own data. If the data is intact and all other members are up-to-date voters, the leader responds
   with REBUILD_GRANT.
4. The follower drops its data and becomes a learner (see :mod:`kvbus.consensus.quorum`). The leader then sends it the
   log or a snapshot.

Invariant: a replica is discarded only when an intact one exists. At most one replica of a group is discarded at a time.
If all replicas are corrupt, each keeps the records that it can still read. A corrupt leader cannot send a
snapshot, so a group is *unrepairable* if its intact replicas all need one. Only an operator can accept that loss.

Source: PEER_PROTOCOL.md, "CP frames".
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from kvbus.consensus.group import Group, Role
from kvbus.consensus.messages import Output
from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, after_partition
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.mode import ModeContext
from kvbus.store.engine_ranges import read_slice
from kvbus.store.range_removal import prepare_range_drop
from kvbus.wire.peer_frames import Head, pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.leader_transfer import LeaderTransfer

_SCAN_BATCH_RECORDS = 512
"""The number of records scanned in one step, which takes about two milliseconds."""
_RETRY_SECONDS = 1.0
_GRANT_SECONDS = 5.0
"""How long a REBUILD_GRANT is valid. The leader waits twice as long before it sends a grant to another follower."""
_HEALTH_VALID_SECONDS = 30.0
"""How long a leader relies on a scan of its own data, and on a follower's report of corruption."""


@dataclass(slots=True)
class _Health:
    """The known health of one group's replicas. Times are in monotonic seconds."""

    is_corrupt: bool = False
    is_unrepairable: bool = False
    intact_at: float = -inf
    retry_at: float = -inf
    # Used on a follower: the time until which the leader's grant allows this replica to be discarded.
    discard_until: float = -inf
    # Used on the leader: when each follower last reported corruption, and which follower got the last grant and when.
    reported_at: dict[NodeIndex, float] = field(default_factory=dict[NodeIndex, float])
    granted_to: NodeIndex | None = None
    granted_at: float = -inf


class CorruptReplicas:
    """Finds and repairs the corrupt replicas in ``groups``.

    The callback ``prefixes`` returns the prefixes under which the engine stores a group's records.
    """

    def __init__(
        self,
        context: ModeContext,
        groups: Mapping[int, Group],
        prefixes: Callable[[int], Sequence[bytes]],
        leader_transfer: LeaderTransfer,
    ) -> None:
        self._engine, self._topology, self._links = context.engine, context.topology, context.links
        self._groups, self._prefixes, self._leader_transfer = groups, prefixes, leader_transfer
        self._health: dict[int, _Health] = {}
        # Maps each group that is being scanned to the keys at which the scan continues, one for each unfinished
        # partition.
        self._scans: dict[int, list[bytes]] = {}

    @property
    def is_scanning(self) -> bool:
        """Whether :meth:`poll` has more records to read."""
        return bool(self._scans)

    def unrepairable_count(self) -> int:
        """Return the number of groups that this node leads with corrupt data that no other replica can replace."""
        return sum(health.is_unrepairable for health in self._health.values())

    def suspect(self, group_id: int) -> None:
        """Schedule a scan of a group in which a read may have encountered corruption."""
        if not self._health.setdefault(group_id, _Health()).is_corrupt and group_id not in self._scans:
            self._health[group_id].intact_at = -inf
            self._scans[group_id] = list(self._prefixes(group_id))

    def poll(self, now: float, output: Output, out: Effects) -> list[int]:
        """Perform one step of scanning and repair, and return the groups whose replicas were discarded."""
        for group_id, replica in self._groups.items():
            # An incomplete replica serves no reads, so only a scan can find its corruption.
            if (
                not replica.log.is_complete
                and now >= self._health.get(group_id, _Health()).intact_at + _HEALTH_VALID_SECONDS
            ):
                self.suspect(group_id)
        if self._scans:
            self._scan(next(iter(self._scans)), now, out)
        discarded: list[int] = []
        for group_id, health in list(self._health.items()):
            group = self._groups.get(group_id)
            if group is None:
                del self._health[group_id]
                self._scans.pop(group_id, None)
            elif not health.is_corrupt:
                continue
            elif now < health.discard_until and group.role is not Role.LEADER:
                if self._discard(group, now, output, out):
                    del self._health[group_id]
                    discarded.append(group_id)
            elif now >= health.retry_at:
                health.retry_at = now + _RETRY_SECONDS
                self._request_repair(group, health, now, output, out)
        return discarded

    def handle_frame(self, peer: NodeIndex, head: Head, now: float, out: Effects) -> None:
        """Handle a REBUILD_REQUEST or a REBUILD_GRANT. A frame from another term or topology epoch is ignored."""
        group = self._groups.get(head.space)
        if group is None or (head.batch, head.epoch) != (group.log.term, self._topology.epoch):
            return
        health = self._health.setdefault(group.group_id, _Health())
        if head.kind == frames.REBUILD_REQUEST:
            health.reported_at[peer] = now
            self._maybe_grant(group, health, peer, now, out)
        elif health.is_corrupt and peer == group.leader:
            health.discard_until = now + _GRANT_SECONDS

    def _scan(self, group_id: int, now: float, out: Effects) -> None:
        starts, health = self._scans[group_id], self._health[group_id]
        if not starts:
            del self._scans[group_id]
            health.intact_at = now
            return
        start = starts.pop()
        try:
            records, has_more = read_slice(
                self._engine, start, start[:ENGINE_HEAD_BYTES] + AFTER_ALL, _SCAN_BATCH_RECORDS
            )
        except CorruptionError as error:
            del self._scans[group_id]
            health.is_corrupt = True
            out.trace("damaged", reason=str(error))
            return
        if has_more:
            starts.append(records[-1][0] + b"\0")

    def _request_repair(self, group: Group, health: _Health, now: float, output: Output, out: Effects) -> None:
        was_unrepairable, health.is_unrepairable = health.is_unrepairable, False
        if group.leader_state is None:
            if group.leader is not None:
                self._send(group.leader, frames.REBUILD_REQUEST, group, out)
            return
        # Give corrupt followers time to report their corruption to a new leader. Otherwise the leadership would pass
        # from one corrupt replica to the next.
        if now < group.leader_state.elected_at + 2 * _RETRY_SECONDS:
            return
        corrupt = [peer for peer, at in health.reported_at.items() if now < at + _HEALTH_VALID_SECONDS]
        if self._leader_transfer.transfer(group, now, output, excluded=mask_of(corrupt)):
            return
        responsive = self._links.responsive(now)
        owners = mask_of(self._topology.raft_owners[group.group_id]) & ~(1 << group.me)
        health.is_unrepairable = not owners & ~responsive and group.has_follower_needing_snapshot(owners)
        if health.is_unrepairable and not was_unrepairable:
            out.trace("corrupt_replica_unrepairable", group=group.group_id)

    def _maybe_grant(self, group: Group, health: _Health, peer: NodeIndex, now: float, out: Effects) -> None:
        leader_state = group.leader_state
        # A witness votes but stores no data, so it cannot rebuild another replica.
        if leader_state is None or peer not in leader_state.progress or self._topology.witnesses >> group.me & 1:
            return
        responsive = self._links.responsive(now)
        others = [other for other in leader_state.progress if other != peer]
        if group.log.learner_generation or not all(
            responsive >> other & 1 and leader_state.is_nearly_caught_up(other) for other in others
        ):
            return
        if now >= health.intact_at + _HEALTH_VALID_SECONDS:
            self.suspect(group.group_id)
        elif peer == health.granted_to or now >= health.granted_at + 2 * _GRANT_SECONDS:
            health.granted_to, health.granted_at = peer, now
            self._send(peer, frames.REBUILD_GRANT, group, out)

    def _discard(self, group: Group, now: float, output: Output, out: Effects) -> bool:
        """Drop the replica's data and make it a learner. Return False if the engine cannot drop the data yet."""
        assert group.role is not Role.LEADER, "a leader transfers its leadership before it discards its data"
        engine, log = self._engine, group.log
        if engine.read_only or not prepare_range_drop(engine):
            return False
        out.commit = True
        try:
            log.demote()
            # Begin a snapshot and leave it unfinished. This marks the data as incomplete, even if the node restarts
            # after dropping only some of the ranges.
            log.begin_snapshot(log.last_index, log.term_at(log.last_index))
            for head in self._prefixes(group.group_id):
                engine.drop_range(head, after_partition(head))
        except ReadOnly:
            group.append_failed(now, output)
            return False
        group.commit_index = 0
        out.trace("corrupt_replica_discarded", group=group.group_id)
        return True

    def _send(self, peer: NodeIndex, kind: int, group: Group, out: Effects) -> None:
        out.send_peer(peer, pack_head(kind, space=group.group_id, batch=group.log.term, epoch=self._topology.epoch))
