"""Who is alive, as one node sees it: by heartbeats that gossip carries, and by what others say that they miss.

========  =======================================================  =================================
status    entered when                                             ends with
========  =======================================================  =================================
up        its heartbeat rose, or a link to it came up              no rise for ``SUSPECT_ROUNDS``
suspect   one node suspects it: this one or another                a higher heartbeat, a new link
down      at least ``DOWN_WITNESSES`` nodes suspect it             the same, or the end of all
                                                                   witnesses but one
========  =======================================================  =================================

Time is this node's own rounds: one that stood still has not missed anything. Nothing is routed by this and nobody is
removed because of it; :mod:`kvbus.core.links` has the direct evidence for that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.core.types import NodeIndex

SUSPECT_ROUNDS = 6
DOWN_WITNESSES = 2

Heartbeat = tuple[int, int]
"""A member's incarnation, and the counter that it raises every round."""
UNHEARD: Heartbeat = (0, 0)


class Verdict(NamedTuple):
    """What is thought of a member: ``up``, ``suspect`` or ``down``, and which nodes suspect it."""

    status: str
    witnesses: tuple[NodeIndex, ...]


class FailureDetector:
    """The heartbeats that one node knows, and who suspects whom.

    A witness's word is about one heartbeat: whoever knows a higher one ignores it. It comes from the witness itself,
    never through others, and each replaces the one before.
    """

    def __init__(self, me: NodeIndex) -> None:
        self._me = me
        self._round = 0
        self._latest: dict[NodeIndex, Heartbeat] = {}
        # The own round in which a member's heartbeat last rose.
        self._rose: dict[NodeIndex, int] = {}
        # The heartbeats that were known when a link to a member came up, which is news of it, too.
        self._met_at: dict[NodeIndex, Heartbeat] = {}
        # By witness: its own heartbeat when it said so, and the heartbeats beyond which it has heard nothing.
        self._words: dict[NodeIndex, tuple[Heartbeat, dict[NodeIndex, Heartbeat]]] = {}

    def begin_round(self, own: Heartbeat, linked: int) -> None:
        """Begin this node's next round with its ``own`` heartbeat; ``linked`` are the nodes it has a link to, as bits.

        A linked member that has never sent a heartbeat has no gossip, and counts as alive.
        """
        self._round += 1
        self._latest[self._me] = own
        for member in range(linked.bit_length()):
            if linked >> member & 1 and member not in self._latest:
                self._rose[NodeIndex(member)] = self._round

    def met(self, member: NodeIndex) -> None:
        """Take note that a link to ``member`` has come up: what was missed before does not count against it."""
        self._rose[member] = self._round
        self._met_at[member] = self.heartbeat(member)

    def heartbeat(self, member: NodeIndex) -> Heartbeat:
        """Return the highest heartbeat that is known of ``member``."""
        return self._latest.get(member, UNHEARD)

    def suspects(self, member: NodeIndex) -> bool:
        """Say whether this node itself suspects ``member``."""
        return member != self._me and self._round - self._rose.get(member, 0) >= SUSPECT_ROUNDS

    def take(self, sender: NodeIndex, heartbeats: Sequence[Heartbeat], suspected: int) -> None:
        """Take what ``sender`` knows: heartbeats by short id, and as bits the members that it suspects itself."""
        latest = self._latest
        for index, heartbeat in enumerate(heartbeats):
            member = NodeIndex(index)
            if heartbeat > latest.get(member, UNHEARD) and member != self._me:
                latest[member] = heartbeat
                self._rose[member] = self._round
        said_at = heartbeats[sender]
        if sender not in self._words or said_at >= self._words[sender][0]:
            word = {NodeIndex(i): heartbeats[i] for i in range(suspected.bit_length()) if suspected >> i & 1}
            self._words[sender] = said_at, word

    def verdict(self, member: NodeIndex) -> Verdict:
        """Return what is thought of ``member``; words of witnesses that this node suspects itself do not count."""
        known = self.heartbeat(member)
        if member == self._me or (self._met_at.get(member) == known and not self.suspects(member)):
            return Verdict("up", ())
        witnesses = [
            witness
            for witness, (_, word) in self._words.items()
            if word.get(member) == known and not self.suspects(witness)
        ]
        if self.suspects(member):
            witnesses.append(self._me)
        status = "down" if len(witnesses) >= DOWN_WITNESSES else "suspect" if witnesses else "up"
        return Verdict(status, tuple(sorted(witnesses)))
