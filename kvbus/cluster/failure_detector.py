"""The failure detector, which is based on gossiped heartbeats and on the suspicions that other nodes report.

=======  ==============================================  ==============================================
status   entered when                                    left when
=======  ==============================================  ==============================================
up       the member's heartbeat increases, or a link     its heartbeat has not increased for
         to it comes up                                  ``SUSPECT_ROUNDS`` rounds
suspect  this node or one other node suspects it         its heartbeat increases, or a link comes up
down     at least ``DOWN_WITNESSES`` nodes suspect it    as above, or at most one node suspects it
=======  ==============================================  ==============================================

In this module, a *witness* is a node that suspects a member. It is unrelated to a Raft witness.

Time is measured in this node's own gossip rounds, so a node that was paused does not suspect its peers when it resumes.
The status never affects routing and never removes a member. Routing uses :mod:`kvbus.core.links`.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.core.topology.member import Verdict
from kvbus.core.types import NodeIndex

SUSPECT_ROUNDS = 6
DOWN_WITNESSES = 2

Heartbeat = tuple[int, int]
"""A member's incarnation, which increases at every start, and a counter that increases in every gossip round."""
UNHEARD: Heartbeat = (0, 0)


class FailureDetector:
    """The heartbeats and suspicions that one node knows about.

    A *witness* is a node that suspects a member. A suspicion refers to one heartbeat of that member. A node that knows
    a higher heartbeat ignores the suspicion. Suspicions are never relayed, and each report from a witness replaces its
    previous report.
    """

    def __init__(self, me: NodeIndex) -> None:
        self._me = me
        self._round = 0
        self._latest: dict[NodeIndex, Heartbeat] = {}
        # The local round in which each member's heartbeat last increased.
        self._increased_in_round: dict[NodeIndex, int] = {}
        # Each member's known heartbeat at the time its link came up. A new link also shows that the member is alive.
        self._heartbeat_at_link_up: dict[NodeIndex, Heartbeat] = {}
        # Maps each witness to its latest report: the witness's own heartbeat at that time, and the last heartbeat that
        # the witness saw from each member that it suspects.
        self._suspicions: dict[NodeIndex, tuple[Heartbeat, dict[NodeIndex, Heartbeat]]] = {}

    def begin_round(self, own: Heartbeat, linked: int) -> None:
        """Start the next round with this node's ``own`` heartbeat. ``linked`` is a bit mask of the connected nodes.

        A connected member that has never sent a heartbeat is assumed to run without gossip and counts as alive.
        """
        self._round += 1
        self._latest[self._me] = own
        for member in range(linked.bit_length()):
            if linked >> member & 1 and member not in self._latest:
                self._increased_in_round[NodeIndex(member)] = self._round

    def record_link_up(self, member: NodeIndex) -> None:
        """Record that a link to ``member`` has come up. The member counts as alive even if it missed heartbeats."""
        self._increased_in_round[member] = self._round
        self._heartbeat_at_link_up[member] = self.heartbeat(member)

    def heartbeat(self, member: NodeIndex) -> Heartbeat:
        """Return the highest known heartbeat of ``member``."""
        return self._latest.get(member, UNHEARD)

    def suspects(self, member: NodeIndex) -> bool:
        """Return whether this node itself suspects ``member``."""
        return member != self._me and self._round - self._increased_in_round.get(member, 0) >= SUSPECT_ROUNDS

    def merge(self, sender: NodeIndex, heartbeats: Sequence[Heartbeat], suspected: int) -> None:
        """Merge a gossip message from ``sender``.

        ``heartbeats`` has the highest heartbeat that the sender knows for each member, indexed by the member's short
        id. The last argument is a bit mask of the members that the sender suspects.
        """
        latest = self._latest
        for index, heartbeat in enumerate(heartbeats):
            member = NodeIndex(index)
            if heartbeat > latest.get(member, UNHEARD) and member != self._me:
                latest[member] = heartbeat
                self._increased_in_round[member] = self._round
        sender_heartbeat = heartbeats[sender]
        if sender not in self._suspicions or sender_heartbeat >= self._suspicions[sender][0]:
            suspicions = {NodeIndex(i): heartbeats[i] for i in range(suspected.bit_length()) if suspected >> i & 1}
            self._suspicions[sender] = sender_heartbeat, suspicions

    def verdict(self, member: NodeIndex) -> Verdict:
        """Return the status of ``member``, ignoring the reports of witnesses that this node suspects."""
        known = self.heartbeat(member)
        if member == self._me or (self._heartbeat_at_link_up.get(member) == known and not self.suspects(member)):
            return Verdict("up", ())
        witnesses = [
            witness
            for witness, (_, suspicions) in self._suspicions.items()
            if suspicions.get(member) == known and not self.suspects(witness)
        ]
        if self.suspects(member):
            witnesses.append(self._me)
        status = "down" if len(witnesses) >= DOWN_WITNESSES else "suspect" if witnesses else "up"
        return Verdict(status, tuple(sorted(witnesses)))
