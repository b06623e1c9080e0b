"""The failure detector, which is based on gossiped heartbeats and on the suspicions that other nodes report.

=======  ==============================================  ==============================================
status   entered when                                    left when
=======  ==============================================  ==============================================
up       the member's heartbeat increases, or a link     its heartbeat has not increased for
         to it comes up                                  ``SUSPECT_ROUNDS`` rounds
suspect  this node or one other node suspects it         its heartbeat increases, or a link comes up
down     at least ``DOWN_REPORTS`` nodes suspect it      as above, or at most one node suspects it
=======  ==============================================  ==============================================

Time is measured in this node's own gossip rounds, so a node that was paused does not suspect its peers when it resumes.
The status never affects routing and never removes a member. Routing uses :mod:`kvbus.core.health`.
"""

from collections.abc import Sequence

from kvbus.core.topology.member import MemberHealth
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.wire.gossip_frames import NO_HEARTBEAT, Heartbeat

SUSPECT_ROUNDS = 6
DOWN_REPORTS = 2


class FailureDetector:
    """The heartbeats and suspicions that one node knows about.

    A *reporter* is a node that suspects a member. A suspicion refers to one heartbeat of that member. A node that knows
    a higher heartbeat ignores the suspicion. Suspicions are never relayed, and each report from a reporter replaces its
    previous report.
    """

    def __init__(self, me: NodeIndex) -> None:
        self._me = me
        self._round = 0
        self._heartbeats: dict[NodeIndex, Heartbeat] = {}
        # The local round in which each member's heartbeat last increased.
        self._increased_in_round: dict[NodeIndex, int] = {}
        # Each member's known heartbeat at the time its link came up. A new link also shows that the member is alive.
        self._heartbeat_at_link_up: dict[NodeIndex, Heartbeat] = {}
        # Maps each reporter to its latest report: the reporter's own heartbeat at that time, and the last heartbeat
        # that the reporter saw from each member that it suspects.
        self._suspicions: dict[NodeIndex, tuple[Heartbeat, dict[NodeIndex, Heartbeat]]] = {}

    def begin_round(self, local_heartbeat: Heartbeat, connected: NodeMask) -> None:
        """Start the next round with this node's heartbeat. ``connected`` is the set of linked peers.

        A connected member that has never sent a heartbeat is assumed to run without gossip and counts as alive.
        """
        self._round += 1
        self._heartbeats[self._me] = local_heartbeat
        for member in range(connected.bit_length()):
            if connected >> member & 1 and member not in self._heartbeats:
                self._increased_in_round[NodeIndex(member)] = self._round

    def record_link_up(self, member: NodeIndex) -> None:
        """Record that a link to ``member`` has come up. The member counts as alive even if it missed heartbeats."""
        self._increased_in_round[member] = self._round
        self._heartbeat_at_link_up[member] = self.heartbeat(member)

    def keep_reporters(self, members: NodeMask) -> None:
        """Forget the reports of all nodes that are not in ``members``."""
        self._suspicions = {node: report for node, report in self._suspicions.items() if members >> node & 1}

    def heartbeat(self, member: NodeIndex) -> Heartbeat:
        """Return the highest known heartbeat of ``member``."""
        return self._heartbeats.get(member, NO_HEARTBEAT)

    def suspects(self, member: NodeIndex) -> bool:
        """Return whether this node itself suspects ``member``."""
        return member != self._me and self._round - self._increased_in_round.get(member, 0) >= SUSPECT_ROUNDS

    def merge(self, sender: NodeIndex, heartbeats: Sequence[Heartbeat], suspected: NodeMask) -> None:
        """Merge a gossip message from ``sender``.

        ``heartbeats`` has the highest heartbeat that the sender knows for each member, indexed by the member's short
        id. The last argument holds the members that the sender suspects.
        """
        latest = self._heartbeats
        for index, heartbeat in enumerate(heartbeats):
            member = NodeIndex(index)
            if heartbeat > latest.get(member, NO_HEARTBEAT) and member != self._me:
                latest[member] = heartbeat
                self._increased_in_round[member] = self._round
        sender_heartbeat = heartbeats[sender]
        if sender not in self._suspicions or sender_heartbeat >= self._suspicions[sender][0]:
            suspicions = {NodeIndex(i): heartbeats[i] for i in range(suspected.bit_length()) if suspected >> i & 1}
            self._suspicions[sender] = sender_heartbeat, suspicions

    def health(self, member: NodeIndex) -> MemberHealth:
        """Return the status of ``member``, ignoring the reports of nodes that this node suspects."""
        heartbeat = self.heartbeat(member)
        if member == self._me or (self._heartbeat_at_link_up.get(member) == heartbeat and not self.suspects(member)):
            return MemberHealth("up", ())
        reporters = [
            reporter
            for reporter, (_, suspicions) in self._suspicions.items()
            if suspicions.get(member) == heartbeat and not self.suspects(reporter)
        ]
        if self.suspects(member):
            reporters.append(self._me)
        status = "down" if len(reporters) >= DOWN_REPORTS else "suspect" if reporters else "up"
        return MemberHealth(status, tuple(sorted(reporters)))
