"""Who leads: a node hands leaderships on that it is no good for, and back to those whose turn it is."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from kvbus.consensus.group import Group
from kvbus.consensus.messages import Output
from kvbus.core.types import NodeIndex
from kvbus.ports.mode import ModeContext

_RETURN_SECONDS = 5.0
_SECOND_RETURN_SECONDS = 60.0
_KEPT_SECONDS = 2.0
"""A new leadership is not given back for so long: its first owner may have handed it over in order to stop."""


class Leaderships:
    """Those of this node among ``groups``, all that it takes part in."""

    def __init__(self, context: ModeContext, groups: Mapping[int, Group]) -> None:
        self._me, self._links = context.me, context.links
        self._topology = context.topology
        self._groups = groups
        self._return_at = 0.0
        # In which term and when this node last handed a group's leadership on, as its disk was no good for it.
        self._gave_way: dict[int, tuple[int, float]] = {}
        self._gave_back: dict[int, float] = {}

    @property
    def is_witness(self) -> bool:
        """Whether this node votes without data. It leads only to bring the others entries that they lack."""
        return bool(self._topology.witnesses >> self._me & 1)

    def give_way(self, number: int, now: float, output: Output) -> bool:
        """Hand a leadership that this node's disk is no good for to another member; say whether that was tried now."""
        group = self._groups[number]
        # The next leader may give it back soon, in another term.
        term, tried_at = self._gave_way.get(number, (0, -inf))
        if group.lead is None or (group.log.term == term and now < tried_at + _RETURN_SECONDS):
            return False
        if not any(group.hand_over(other, now, output) for other in self._others(number, now)):
            return False
        self._gave_way[number] = group.log.term, now
        return True

    def give_back(self, now: float, output: Output) -> None:
        """Hand leaderships to the groups' first owners, where these are up and have everything.

        A witness has led to bring them what they lacked, and cannot serve.
        """
        if self.is_witness:
            self.hand_over_all(now, output)
        if self.is_witness or now < self._return_at:
            return
        self._return_at = now + _RETURN_SECONDS
        responsive = self._links.responsive(now)
        for number, group in self._groups.items():
            first = self._first(number, responsive)
            is_settled = group.lead is not None and now >= group.lead.since + _KEPT_SECONDS
            is_away = is_settled and first != self._me and responsive >> first & 1
            is_away = is_away and first in self._topology.state.goal[number]
            # Another leader would start the snapshot again, and may be the one whose data are corrupt.
            is_away = is_away and not group.is_rebuilding(responsive)
            # One that did not take it, or did not keep it, must not cost a pause again and again.
            is_due = now >= self._gave_back.get(number, -inf) + _SECOND_RETURN_SECONDS
            if is_away and is_due and group.hand_over(first, now, output):
                self._gave_back[number] = now

    def _first(self, number: int, responsive: int) -> NodeIndex:
        """Return who is to lead a group: its first owner, or while that is away the next one in ``leader_dc``."""
        owners, members, dc = self._topology.raft_owners[number], self._topology.members, self._topology.leader_dc
        return next((owner for owner in owners if responsive >> owner & 1 and members[owner].dc == dc), owners[0])

    def hand_over_all(self, now: float, output: Output) -> int:
        """Have other members lead in this node's place; return how many groups it still leads."""
        leading = 0
        for number, group in self._groups.items():
            if group.lead is not None:
                leading += 1
                any(group.hand_over(other, now, output) for other in self._others(number, now))
        return leading

    def _others(self, number: int, now: float) -> list[NodeIndex]:
        """Return the others that can lead a group, those first that are to."""
        responsive = self._links.responsive(now) & ~(1 << self._me)
        return [owner for owner in self._topology.raft_owners[number] if responsive >> owner & 1]
