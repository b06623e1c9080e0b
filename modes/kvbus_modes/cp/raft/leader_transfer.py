"""Leader transfer, both away from a node that cannot serve and back to each group's preferred leader."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from kvbus.consensus.group import Group
from kvbus.consensus.messages import Output
from kvbus.core.types import NodeIndex
from kvbus.ports.mode import ModeContext

_RETURN_SECONDS = 5.0
_SECOND_RETURN_SECONDS = 60.0
_MIN_TENURE_SECONDS = 2.0
"""How long a new leader waits before it returns the leadership. The previous leader may be shutting down."""


class LeaderTransfer:
    """Transfers the leadership of the groups in ``groups`` that this node leads."""

    def __init__(self, context: ModeContext, groups: Mapping[int, Group]) -> None:
        self._me, self._links = context.me, context.links
        self._topology = context.topology
        self._groups = groups
        self._return_at = 0.0
        # For each group, the term and time of the last leader transfer caused by a problem with this node's disk.
        self._transferred_away: dict[int, tuple[int, float]] = {}
        self._returned_at: dict[int, float] = {}

    @property
    def is_witness(self) -> bool:
        """Whether this node votes but stores no data. A witness leads only to send others the entries they lack."""
        return bool(self._topology.witnesses >> self._me & 1)

    def transfer_away(self, number: int, now: float, output: Output) -> bool:
        """Transfer the leadership of a group that this node cannot serve, and return whether a transfer started."""
        group = self._groups[number]
        # The next leader may soon return the leadership, in a later term.
        term, tried_at = self._transferred_away.get(number, (0, -inf))
        if group.lead is None or (group.log.term == term and now < tried_at + _RETURN_SECONDS):
            return False
        if not any(group.transfer_leadership(other, now, output) for other in self._candidates(number, now)):
            return False
        self._transferred_away[number] = group.log.term, now
        return True

    def return_to_preferred(self, now: float, output: Output) -> None:
        """Return each leadership to the group's preferred leader, if that node is responsive and up to date.

        A witness transfers all its leaderships, because it leads only to replicate missing entries and cannot serve.
        """
        if self.is_witness:
            self.transfer_all(now, output)
        if self.is_witness or now < self._return_at:
            return
        self._return_at = now + _RETURN_SECONDS
        responsive = self._links.responsive(now)
        for number, group in self._groups.items():
            first = self._preferred_leader(number, responsive)
            is_settled = group.lead is not None and now >= group.lead.since + _MIN_TENURE_SECONDS
            is_away = is_settled and first != self._me and responsive >> first & 1
            is_away = is_away and first in self._topology.state.goal[number]
            # A new leader would restart the snapshot, and its own data may be corrupt.
            is_away = is_away and not group.is_rebuilding(responsive)
            # Each transfer causes a pause, so wait before retrying a node that did not take or keep the leadership.
            is_due = now >= self._returned_at.get(number, -inf) + _SECOND_RETURN_SECONDS
            if is_away and is_due and group.transfer_leadership(first, now, output):
                self._returned_at[number] = now

    def _preferred_leader(self, number: int, responsive: int) -> NodeIndex:
        """Return a group's preferred leader: its first responsive owner in ``leader_dc``, or else its first owner."""
        owners, members, dc = self._topology.raft_owners[number], self._topology.members, self._topology.leader_dc
        return next((owner for owner in owners if responsive >> owner & 1 and members[owner].dc == dc), owners[0])

    def transfer_all(self, now: float, output: Output) -> int:
        """Start transferring all leaderships to other members, and return how many groups this node still leads."""
        leading = 0
        for number, group in self._groups.items():
            if group.lead is not None:
                leading += 1
                any(group.transfer_leadership(other, now, output) for other in self._candidates(number, now))
        return leading

    def _candidates(self, number: int, now: float) -> list[NodeIndex]:
        """Return the other responsive members that can lead a group, in order of preference."""
        responsive = self._links.responsive(now) & ~(1 << self._me)
        return [owner for owner in self._topology.raft_owners[number] if responsive >> owner & 1]
