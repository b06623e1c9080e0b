"""Leader transfer, both away from a node that cannot serve and back to each group's preferred leader."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from kvbus.consensus.group import Group, Role
from kvbus.consensus.messages import Output
from kvbus.core.links import Impairment, Need
from kvbus.core.quorum import mask_of
from kvbus.core.topology.features import RACK_LEADERS
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import AVOIDS_ONLY_RECEIVER, AVOIDS_SOME, REACHES_ALL, REACHES_SOME

_RETURN_SECONDS = 5.0
_REPEAT_RETURN_SECONDS = 60.0
_BROKEN_LINK_SECONDS = 2.0
"""How long a leader waits after a link has changed. If the cause is at a peer, the other members notice it too."""
_MIN_TENURE_SECONDS = 2.0
"""How long a new leader waits before it returns the leadership to the preferred leader.

The wait is needed because the preferred leader may have given up the leadership in order to shut down.
"""


class LeaderTransfer:
    """Transfers the leadership of the groups in ``groups`` that this node leads."""

    def __init__(self, context: ModeContext, groups: Mapping[int, Group]) -> None:
        self._me, self._links, self._topology, self._groups = context.me, context.links, context.topology, groups
        self._peer_supports = context.peer_supports
        self._return_at = 0.0
        # For each group, the term and time of the last leader transfer caused by a problem of this node.
        self._transferred_away: dict[int, tuple[int, float]] = {}
        # The time of the last transfer to a preferred leader, by group and target.
        self._returned_at: dict[tuple[int, NodeIndex], float] = {}
        # The flags of each peer's latest heartbeat response, which say how well the peer reaches the members.
        self.peer_flags: dict[NodeIndex, int] = {}
        # The members that this node cannot reach, those that it avoids, and the peers whose links are better.
        self._unreachable: NodeMask = 0
        self._avoided: NodeMask = 0
        self._better_linked: NodeMask = 0

    @property
    def is_witness(self) -> bool:
        """Whether this node is a witness, which votes but stores no data.

        A witness becomes the leader only to send the other members the entries that they lack.
        """
        return bool(self._topology.witnesses >> self._me & 1)

    def transfer_away(self, group_id: int, now: float, output: Output) -> bool:
        """Transfer the leadership of a group that this node cannot serve, and return whether a transfer started."""
        group = self._groups[group_id]
        # Transfers are rate-limited only within one term. The next leader may soon hand the leadership back, and this
        # node must then be able to transfer it again.
        term, tried_at = self._transferred_away.get(group_id, (0, -inf))
        if group.role is not Role.LEADER or (group.log.term == term and now < tried_at + _RETURN_SECONDS):
            return False
        if not self.transfer(group, now, output):
            return False
        self._transferred_away[group_id] = group.log.term, now
        return True

    def return_to_preferred(self, now: float, output: Output) -> None:
        """Hand each group that this node leads back to its preferred leader, if that node is responsive and up to date.

        A witness gives up the leadership of every group, because it has no data with which to serve requests.
        """
        if self.is_witness:
            self.transfer_all(now, output)
        unreachable, avoided = self._topology.member_mask & ~self._links.reachable(), self._links.unreliable()
        better_linked = self._flagged(REACHES_ALL) if unreachable or avoided else 0
        if better_linked and not unreachable:
            better_linked &= ~self._flagged(AVOIDS_SOME)
        if unreachable & ~self._unreachable or better_linked & ~self._better_linked:
            self._return_at = now + _BROKEN_LINK_SECONDS
        self._unreachable, self._avoided, self._better_linked = unreachable, avoided, better_linked
        if accusers := self._flagged(AVOIDS_ONLY_RECEIVER) & ~self._worse_linked():
            self._yield_to(accusers, now, output)
        if self.is_witness or now < self._return_at:
            return
        self._return_at = now + _RETURN_SECONDS
        members = self._topology.state.current_members()
        healthy = mask_of([each for each in members if not self._links.rank(each, now, Need.LEADERSHIP)])
        for group_id, group in self._groups.items():
            # Do not transfer while a follower needs a snapshot. The new leader would have to restart the snapshot, and
            # the new leader's data may be corrupt.
            if group.leader_state is None or group.has_follower_needing_snapshot(healthy):
                continue
            bridges = self._bridges(group_id, now)
            if not _is_settled(group, now):
                if bridges:
                    self._return_at = min(self._return_at, group.leader_state.elected_at + _MIN_TENURE_SECONDS)
                continue
            if bridges:
                target = self._preferred_leader(bridges, mask_of(bridges))
            else:
                target = self._preferred_leader(self._eligible_owners(group_id), healthy)
                # Each transfer briefly pauses writes. If the preferred leader did not take or keep the leadership last
                # time, wait before trying again.
                is_due = now >= self._returned_at.get((group_id, target), -inf) + _REPEAT_RETURN_SECONDS
                if target == self._me or not (is_due and healthy >> target & 1):
                    continue
            if target in self._topology.state.goal[group_id] and group.transfer_leadership(target, now, output):
                self._returned_at[group_id, target] = now

    def _flagged(self, flag: int) -> NodeMask:
        return mask_of([peer for peer, flags in self.peer_flags.items() if flags & flag]) & self._links.reachable()

    def _worse_linked(self) -> NodeMask:
        """Return the peers that lack a link, if this node lacks none. They would be worse leaders."""
        return 0 if self._unreachable else self._flagged(REACHES_SOME)

    def _yield_to(self, accusers: NodeMask, now: float, output: Output) -> None:
        """Give up the groups in which most of the other voters avoid this node, and no other."""
        for group_id, group in self._groups.items():
            others = mask_of(self._topology.raft_voters[group_id]) & ~(1 << self._me)
            if _is_settled(group, now) and 2 * (others & accusers).bit_count() > others.bit_count() > 1:
                self.transfer_away(group_id, now, output)

    def _bridges(self, group_id: int, now: float) -> list[NodeIndex]:
        """Return the best owners that have a good link to a voter to which this node has none, or only a bad one.

        A replica receives entries only from its leader. An owner on probation is therefore better than a broken link.
        """
        if not (self._unreachable or self._avoided) & mask_of(self._topology.raft_voters[group_id]):
            return []
        links, worst_rank = self._links, Impairment.PROBATION if self._unreachable else 0
        owners = [owner for owner in self._topology.raft_owners[group_id] if self._better_linked >> owner & 1]
        best = links.best(owners, now, Need.LEADERSHIP)
        return [owner for owner in best if links.rank(owner, now, Need.LEADERSHIP) <= worst_rank]

    def _eligible_owners(self, group_id: int) -> list[NodeIndex]:
        """Return the owners to which the leadership may return, because their links are no worse than this node's."""
        owners = self._topology.raft_owners[group_id]
        if not all(
            self._peer_supports(each, RACK_LEADERS)
            for each in owners
            if each != self._me and self._links.reachable() >> each & 1
        ):
            # Members that prefer different leaders would pass the leadership back and forth.
            owners = self._topology.earlier_raft_owners[group_id]
        if not self._avoided and self._flagged(AVOIDS_SOME) & mask_of(owners):
            # Another owner knows of a bad member, which this node may have missed because it has restarted.
            return [self._me]
        excluded = self._worse_linked()
        return [owner for owner in owners if not excluded >> owner & 1]

    def _preferred_leader(self, owners: Sequence[NodeIndex], healthy: NodeMask) -> NodeIndex:
        """Return the first healthy one of ``owners`` in the data centre ``leader_dc``, or else the first of all."""
        members, dc = self._topology.members, self._topology.leader_dc
        return next((owner for owner in owners if healthy >> owner & 1 and members[owner].dc == dc), owners[0])

    def transfer_all(self, now: float, output: Output) -> int:
        """Start transferring all leaderships to other members, and return how many groups this node still leads."""
        led = [group for group in self._groups.values() if group.role is Role.LEADER]
        for group in led:
            self.transfer(group, now, output)
        return len(led)

    def transfer(self, group: Group, now: float, output: Output, excluded: NodeMask = 0) -> bool:
        """Start a transfer to the best responsive owner that is up to date, and return whether one started."""
        links, goal = self._links, self._topology.state.goal[group.group_id]
        owners = links.ranked(self._topology.raft_owners[group.group_id], now, Need.LEADERSHIP)
        # Two owners whose replicas are both moving away would pass the leadership back and forth.
        owners.sort(key=lambda owner: (links.rank(owner, now, Need.LEADERSHIP) >= Impairment.FULL, owner not in goal))
        return any(
            group.transfer_leadership(owner, now, output)
            for owner in owners
            if owner != self._me and not excluded >> owner & 1 and links.rank(owner, now) < Impairment.SILENT
        )


def _is_settled(group: Group, now: float) -> bool:
    return group.leader_state is not None and now >= group.leader_state.elected_at + _MIN_TENURE_SECONDS
