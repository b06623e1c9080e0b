"""Leader transfer, both away from a node that cannot serve and back to each group's preferred leader."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from kvbus.consensus.group import Group, Role
from kvbus.consensus.messages import Output
from kvbus.core.quorum import mask_of
from kvbus.core.topology.features import RACK_LEADERS
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import REACHES_ALL, REACHES_SOME
from kvbus_modes.cp.raft.full_disks import FullDisks

_RETURN_SECONDS = 5.0
_REPEAT_RETURN_SECONDS = 60.0
_BROKEN_LINK_SECONDS = 2.0
"""How long a leader waits after it has lost a link. If the peer has failed, the other members notice that meanwhile."""
_MIN_TENURE_SECONDS = 2.0
"""How long a new leader waits before it returns the leadership to the preferred leader.

The wait is needed because the preferred leader may have given up the leadership in order to shut down.
"""


class LeaderTransfer:
    """Transfers the leadership of the groups in ``groups`` that this node leads."""

    def __init__(self, context: ModeContext, groups: Mapping[int, Group], full_disks: FullDisks) -> None:
        self._me, self._links = context.me, context.links
        self._topology, self._peer_supports = context.topology, context.peer_supports
        self._groups = groups
        self._full_disks = full_disks
        self._return_at = 0.0
        # For each group, the term and time of the last leader transfer caused by a problem with this node's disk.
        self._transferred_away: dict[int, tuple[int, float]] = {}
        # The time of the last transfer to a preferred leader, by group and target.
        self._returned_at: dict[tuple[int, NodeIndex], float] = {}
        # The flags of each peer's latest heartbeat response, which say whether the peer reaches all members.
        self.peer_flags: dict[NodeIndex, int] = {}
        # The members that this node cannot reach.
        self._unreachable: NodeMask = 0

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
        if not any(group.transfer_leadership(other, now, output) for other in self._candidates(group_id, now)):
            return False
        self._transferred_away[group_id] = group.log.term, now
        return True

    def return_to_preferred(self, now: float, output: Output) -> None:
        """Hand each group that this node leads back to its preferred leader, if that node is responsive and up to date.

        A witness gives up the leadership of every group, because it has no data with which to serve requests.
        """
        if self.is_witness:
            self.transfer_all(now, output)
        unreachable = self._topology.member_mask & ~self._links.reachable()
        if unreachable & ~self._unreachable:
            self._return_at = now + _BROKEN_LINK_SECONDS
        self._unreachable = unreachable
        if self.is_witness or now < self._return_at:
            return
        self._return_at = now + _RETURN_SECONDS
        responsive = self._links.responsive(now) & ~(self._full_disks.peers | self._links.slow)
        for group_id, group in self._groups.items():
            preferred = self._preferred_leader(group_id, responsive)
            is_settled = group.leader_state is not None and now >= group.leader_state.elected_at + _MIN_TENURE_SECONDS
            should_return = is_settled and preferred != self._me and responsive >> preferred & 1
            should_return = should_return and preferred in self._topology.state.goal[group_id]
            # Do not transfer while a follower needs a snapshot. The new leader would have to restart the snapshot, and
            # the new leader's data may be corrupt.
            should_return = should_return and not group.has_follower_needing_snapshot(responsive)
            # Each transfer briefly pauses writes. If the preferred leader did not take or keep the leadership last
            # time, wait before trying again.
            is_due = now >= self._returned_at.get((group_id, preferred), -inf) + _REPEAT_RETURN_SECONDS
            if should_return and is_due and group.transfer_leadership(preferred, now, output):
                self._returned_at[group_id, preferred] = now

    def _preferred_leader(self, group_id: int, responsive: NodeMask) -> NodeIndex:
        """Return a group's preferred leader.

        This is the first responsive owner in the data centre ``leader_dc``. If there is none, it is the first owner.
        However, a replica receives entries only from its leader. If a link is broken, an owner that reaches all members
        is therefore preferred.
        """
        owners, members, dc = self._topology.raft_owners[group_id], self._topology.members, self._topology.leader_dc
        if not all(
            self._peer_supports(each, RACK_LEADERS)
            for each in owners
            if each != self._me and self._links.reachable() >> each & 1
        ):
            # Members that prefer different leaders would pass the leadership back and forth.
            owners = self._topology.earlier_raft_owners[group_id]
        flags = self.peer_flags
        if self._unreachable & mask_of(self._topology.raft_voters[group_id]):
            owners = (
                tuple(each for each in owners if responsive >> each & 1 and flags.get(each, 0) & REACHES_ALL) or owners
            )
        elif not self._unreachable:
            owners = tuple(each for each in owners if not flags.get(each, 0) & REACHES_SOME)
        return next((owner for owner in owners if responsive >> owner & 1 and members[owner].dc == dc), owners[0])

    def transfer_all(self, now: float, output: Output) -> int:
        """Start transferring all leaderships to other members, and return how many groups this node still leads."""
        led_count = 0
        for group_id, group in self._groups.items():
            if group.role is Role.LEADER:
                led_count += 1
                any(group.transfer_leadership(other, now, output) for other in self._candidates(group_id, now))
        return led_count

    def _candidates(self, group_id: int, now: float) -> list[NodeIndex]:
        """Return the other responsive members that can lead a group, in order of preference."""
        responsive = self._links.responsive(now) & ~(1 << self._me)
        owners = [owner for owner in self._topology.raft_owners[group_id] if responsive >> owner & 1]
        # Two owners whose replicas are both moving away would pass the leadership back and forth.
        goal = self._topology.state.goal[group_id]
        return sorted(owners, key=lambda owner: (self._full_disks.peers >> owner & 1, owner not in goal))
