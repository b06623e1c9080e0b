"""The injected network faults of one node, and the operations that add and clear them. This module does no I/O.

A network partition in either direction takes the whole link down. At first, frames are lost while the link stays up.
After the transport's heartbeat timeout, the link is down until both nodes have cleared the partition. TCP behaves the
same way in a one-way partition. When segments or acknowledgements are lost, both ends time out and drop the connection,
and a new connection needs both directions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random

from kvbus.core.faults.link_rules import FaultyDirection
from kvbus.core.types import NodeIndex
from kvbus.wire.fault_requests import End, FaultRequest, parse_fault_request, rule_map

Deliver = Callable[[NodeIndex, list[bytes]], object]


def _discard(peer: NodeIndex, frames: list[bytes]) -> None:
    """Discard frames. This is the default until a port registers its own callback."""


class Stream:
    """One kind of traffic, such as outgoing peer frames.

    ``ways`` maps each peer to the fault rules for this traffic. ``deliver`` is called with delayed frames when they are
    due.
    """

    def __init__(self) -> None:
        self.ways: dict[NodeIndex, FaultyDirection] = {}
        self.deliver: Deliver = _discard


class LinkFaults:
    """The fault rules for the links between the node ``me`` and the other nodes in ``names``.

    A node's position in ``names`` is its short id, the permanent number of a member.

    Attributes:
        peers: Maps the name of each other node to its short id.
        outgoing: The rules for peer frames that this node sends.
        incoming: The rules for peer frames that this node receives.
        published: The rules for gossip that this node publishes.
        is_active: Whether there are any rules. A node without rules checks only this flag.
        cut_since: Maps each peer that is partitioned from this node, in either direction, to the time at which the
            first such network partition began.
        alarm: A callback that receives the time at which :meth:`release` must next be called.
    """

    def __init__(self, me: str, names: Sequence[str], random: Random) -> None:
        self.outgoing, self.incoming, self.published = Stream(), Stream(), Stream()
        self.is_active = False
        self.cut_since: dict[NodeIndex, float] = {}
        self.alarm: Callable[[float], None] = lambda at: None
        self._me = me
        self._names = names
        self.peers: dict[str, NodeIndex] = {}
        self.refresh_peers()
        self._random = random
        self._lost_before = 0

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
        found: list[dict[str, object]] = []
        for end, stream in sides:
            for peer, way in stream.ways.items():
                other = self._names[peer]
                ends = (self._me, other) if end == "sender" else (other, self._me)
                found += [
                    rule_map(ends, rule, at=end, lost=way.lost, held_bytes=way.held_bytes)
                    for rule in way.rules.values()
                ]
        return found

    def counters(self) -> dict[str, int]:
        """Return the number of rules in force and the number of peer frames that rules have dropped."""
        ways = [*self.outgoing.ways.values(), *self.incoming.ways.values()]
        return {
            "fault_rules": sum(len(way.rules) for way in ways),
            "fault_lost_frames_total": self._lost_before + sum(way.lost for way in ways),
        }

    def apply_rules(self, stream: Stream, peer: NodeIndex, frames: Sequence[bytes], now: float) -> list[bytes]:
        """Apply the stream's rules for ``peer``, if any, and return the frames to deliver immediately."""
        way = stream.ways.get(peer)
        if way is None:
            return [*frames]
        passing = [each for frame in frames for each in way.transmit(frame, now)]
        if way.due_at is not None:
            self.alarm(way.due_at)
        return passing

    def release(self, now: float) -> None:
        """Deliver the delayed frames that are due.

        Also discard the state of each link direction whose faults were cleared and that has no delayed frames left.
        """
        for stream in (self.outgoing, self.incoming, self.published):
            for peer, way in list(stream.ways.items()):
                late = way.pop_due(now)
                if late:
                    stream.deliver(peer, late)
                if way.due_at is not None:
                    self.alarm(way.due_at)
                if way.is_idle:
                    del stream.ways[peer]
                    self._lost_before += way.lost if stream is not self.published else 0
        self.is_active = any(stream.ways for stream in (self.outgoing, self.incoming, self.published))

    def _add(self, order: FaultRequest, now: float) -> None:
        for (sender, receiver), rule in order.rules:
            if sender == self._me and "sender" in order.ends:
                peer, streams = self.peers[receiver], [self.outgoing, self.published]
            elif receiver == self._me and "receiver" in order.ends:
                peer, streams = self.peers[sender], [self.incoming]
            else:
                continue
            for stream in streams:
                way = stream.ways.setdefault(peer, FaultyDirection(self._random))
                way.add(rule)
            if any(peer in stream.ways and stream.ways[peer].is_cut for stream in (self.outgoing, self.incoming)):
                self.cut_since.setdefault(peer, now)
            else:
                self.cut_since.pop(peer, None)
            self.is_active = True

    def _heal(self, now: float) -> None:
        self.cut_since = {}
        for stream in (self.outgoing, self.incoming, self.published):
            for way in stream.ways.values():
                way.heal()
        if self.is_active:
            self.alarm(now)
