"""The injected network faults of one node, and the operations that add and clear them. This module does no I/O.

A network partition in either direction takes the whole link down. At first, frames are lost while the link stays up.
After the transport's heartbeat timeout, the link is down until both nodes have cleared the partition. TCP behaves the
same way in a one-way partition. When segments or acknowledgements are lost, both ends time out and drop the connection,
and a new connection needs both directions.
"""

from collections.abc import Callable, Mapping, Sequence
from random import Random

from kvbus.core.faults.link_rules import FaultyDirection
from kvbus.core.quorum import mask_of
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.wire.fault_requests import End, FaultRequest, parse_fault_request, rule_map

Deliver = Callable[[NodeIndex, list[bytes]], object]


class Stream:
    """One kind of traffic, such as outgoing peer frames.

    ``directions`` maps each peer to the fault rules for this traffic. ``deliver`` is called with delayed frames when
    they are due.
    """

    def __init__(self) -> None:
        self.directions: dict[NodeIndex, FaultyDirection] = {}
        self.deliver: Deliver = lambda peer, frames: None


class LinkFaults:
    """The fault rules for the links between the node ``me`` and the other nodes in ``names``.

    A node's position in ``names`` is its short id, the permanent number of a member.

    Attributes:
        peers: Maps the name of each other node to its short id.
        outgoing: The rules for peer frames that this node sends.
        incoming: The rules for peer frames that this node receives.
        published: The rules for gossip that this node publishes.
        is_active: Whether there are any rules. A node without rules checks only this flag.
        partitioned_since: Maps each peer that is partitioned from this node, in either direction, to the time at
            which the first such network partition began.
        wake_at: A callback that receives the time at which :meth:`release` must next be called.
    """

    def __init__(self, me: str, names: Sequence[str], random: Random) -> None:
        self.outgoing, self.incoming, self.published = Stream(), Stream(), Stream()
        self.is_active = False
        self.partitioned_since: dict[NodeIndex, float] = {}
        self.wake_at: Callable[[float], None] = lambda at: None
        self._me = me
        self._names = names
        self.peers: dict[str, NodeIndex] = {}
        self.refresh_peers()
        self._random = random
        self._lost_by_cleared_rules = 0

    def refresh_peers(self) -> None:
        """Rebuild ``peers`` from the current contents of ``names``."""
        self.peers = {name: NodeIndex(i) for i, name in enumerate(self._names) if name != self._me}

    def handle_request(self, op: str, fields: Mapping[str, object], now: float) -> dict[str, object]:
        """Apply one ``admin.*`` operation, and return the reply's fields, which list the rules now in force.

        Raises:
            BadRequest: A field is missing or invalid.
        """
        if op == "admin.heal":
            self._heal(now)
        elif op != "admin.faults":
            self._add(parse_fault_request(op, fields, self._names), now)
        return {"rules": self.rules()}

    def rules(self) -> list[dict[str, object]]:
        """Return every rule in force.

        Each also lists the frames dropped and the bytes delayed in its link direction.
        """
        sides: tuple[tuple[End, Stream], ...] = (("sender", self.outgoing), ("receiver", self.incoming))
        rules: list[dict[str, object]] = []
        for end, stream in sides:
            for peer, direction in stream.directions.items():
                other = self._names[peer]
                ends = (self._me, other) if end == "sender" else (other, self._me)
                rules += [
                    rule_map(ends, rule, at=end, lost=direction.lost, held_bytes=direction.held_bytes)
                    for rule in direction.rules.values()
                ]
        return rules

    def faulty_peers(self) -> NodeMask:
        """Return the peers whose link has a rule in either direction."""
        streams = (self.outgoing, self.incoming)
        return mask_of([peer for stream in streams for peer, direction in stream.directions.items() if direction.rules])

    def counters(self) -> dict[str, int]:
        """Return the number of rules in force and the number of peer frames that rules have dropped."""
        directions = [*self.outgoing.directions.values(), *self.incoming.directions.values()]
        return {
            "fault_rules": sum(len(direction.rules) for direction in directions),
            "fault_lost_frames_total": self._lost_by_cleared_rules + sum(direction.lost for direction in directions),
        }

    def apply_rules(self, stream: Stream, peer: NodeIndex, frames: Sequence[bytes], now: float) -> list[bytes]:
        """Apply the stream's rules for ``peer``, if any, and return the frames to deliver immediately."""
        direction = stream.directions.get(peer)
        if direction is None:
            return [*frames]
        passing = [each for frame in frames for each in direction.transmit(frame, now)]
        if direction.due_at is not None:
            self.wake_at(direction.due_at)
        return passing

    def release(self, now: float) -> None:
        """Deliver the delayed frames that are due.

        Also discard the state of each link direction whose faults were cleared and that has no delayed frames left.
        """
        for stream in (self.outgoing, self.incoming, self.published):
            for peer, direction in list(stream.directions.items()):
                due = direction.pop_due(now)
                if due:
                    stream.deliver(peer, due)
                if direction.due_at is not None:
                    self.wake_at(direction.due_at)
                if direction.is_idle:
                    del stream.directions[peer]
                    self._lost_by_cleared_rules += direction.lost if stream is not self.published else 0
        self.is_active = any(stream.directions for stream in (self.outgoing, self.incoming, self.published))

    def _add(self, request: FaultRequest, now: float) -> None:
        for (sender, receiver), rule in request.rules:
            if sender == self._me and "sender" in request.ends:
                peer, streams = self.peers[receiver], [self.outgoing, self.published]
            elif receiver == self._me and "receiver" in request.ends:
                peer, streams = self.peers[sender], [self.incoming]
            else:
                continue
            for stream in streams:
                direction = stream.directions.setdefault(peer, FaultyDirection(self._random))
                direction.add(rule)
            if any(
                peer in stream.directions and stream.directions[peer].is_cut
                for stream in (self.outgoing, self.incoming)
            ):
                self.partitioned_since.setdefault(peer, now)
            else:
                self.partitioned_since.pop(peer, None)
            self.is_active = True

    def _heal(self, now: float) -> None:
        self.partitioned_since = {}
        for stream in (self.outgoing, self.incoming, self.published):
            for direction in stream.directions.values():
                direction.heal()
        if self.is_active:
            self.wake_at(now)
