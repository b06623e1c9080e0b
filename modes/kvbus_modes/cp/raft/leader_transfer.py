"""Leader transfer, both away from a node that cannot serve and back to each group's preferred leader."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from kvbus.consensus.group import Group, Role
from kvbus.consensus.messages import Output
from kvbus.core.links import Impairment, Need
from kvbus.core.quorum import mask_of
from kvbus.core.topology.features import RACK_LEADERS
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import REACHES_ALL, REACHES_SOME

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

    def __init__(self, context: ModeContext, groups: Mapping[int, Group]) -> None:
        self._me, self._links, self._topology, self._groups = context.me, context.links, context.topology, groups
        self._peer_supports = context.peer_supports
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
        unreachable = self._topology.member_mask & ~self._links.reachable()
        if unreachable & ~self._unreachable:
            self._return_at = now + _BROKEN_LINK_SECONDS
        self._unreachable = unreachable
        if self.is_witness or now < self._return_at:
            return
        self._return_at = now + _RETURN_SECONDS
        members = self._topology.state.current_members()
        responsive = mask_of([each for each in members if not self._links.rank(each, now, Need.LEADERSHIP)])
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
        led = [group for group in self._groups.values() if group.role is Role.LEADER]
        for group in led:
            self.transfer(group, now, output)
        return len(led)

    def transfer(self, group: Group, now: float, output: Output, excluded: NodeMask = 0) -> bool:
        """Start a transfer to the best responsive owner that is up to date, and return whether one started."""
        links, goal = self._links, self._topology.state.goal[group.group_id]
        # Two owners whose replicas are both moving away would pass the leadership back and forth.
        owners = sorted(self._topology.raft_owners[group.group_id], key=lambda owner: owner not in goal)
        return any(
            group.transfer_leadership(owner, now, output)
            for owner in links.ranked(owners, now, Need.LEADERSHIP)
            if owner != self._me and not excluded >> owner & 1 and links.rank(owner, now) < Impairment.SILENT
        )
