"""Gossip: every round a node tells some others, picked at random, which heartbeats it knows and whom it suspects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random

from kvbus.core.membership.failure_detector import FailureDetector, Heartbeat, Verdict
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import PeerProtocolError

GOSSIP_JOB = "gossip"
RECEIVERS = 5


@dataclass(frozen=True, slots=True)
class Digest:
    """What one node knows at one of its rounds.

    ``heartbeats`` has one for each member, by short id; ``suspected`` are the members that the sender itself suspects,
    as bits.
    """

    sender: NodeIndex
    heartbeats: Sequence[Heartbeat]
    suspected: int


class Gossip:
    """One node's part in the gossip. ``rng`` picks the receivers; ``encode`` and ``decode`` know a digest's bytes."""

    def __init__(
        self,
        *,
        me: NodeIndex,
        incarnation: int,
        rng: Random,
        encode: Callable[[Digest], bytes],
        decode: Callable[[bytes], Digest],
    ) -> None:
        self._me = me
        self._incarnation = incarnation
        self._rng = rng
        self._encode = encode
        self._decode = decode
        self._detector = FailureDetector(me)
        self.rounds_total = 0

    def receive(self, frames: Iterable[bytes]) -> int:
        """Take digests that arrived; return how many were dropped because they are none."""
        dropped = 0
        for frame in frames:
            try:
                digest = self._decode(frame)
            except PeerProtocolError:
                dropped += 1
                continue
            if digest.sender != self._me:
                self._detector.take(digest.sender, digest.heartbeats, digest.suspected)
        return dropped

    def spread(self, topology: Topology, linked: int) -> list[tuple[bytes, bytes]]:
        """Make one round; return what is to be published: receivers' names and the digest.

        ``linked`` are the nodes that this one has a link to, as bits.
        """
        self.rounds_total += 1
        detector, members = self._detector, [NodeIndex(i) for i in range(len(topology.members))]
        detector.begin_round((self._incarnation, self.rounds_total), linked)
        living = [member for member in members if topology.living >> member & 1]
        suspected = sum(1 << member for member in living if detector.suspects(member))
        others = [member for member in living if member != self._me]
        receivers = self._rng.sample(others, min(RECEIVERS, len(others)))
        frame = self._encode(Digest(self._me, [detector.heartbeat(member) for member in members], suspected))
        return [(topology.members[receiver].name.encode(), frame) for receiver in receivers]

    def met(self, member: NodeIndex) -> None:
        """Take note that a link to ``member`` has come up, or that it is new."""
        self._detector.met(member)

    def verdicts(self, topology: Topology) -> dict[NodeIndex, Verdict]:
        """Return what is thought of each member."""
        return {NodeIndex(i): self._detector.verdict(NodeIndex(i)) for i in range(len(topology.members))}
