"""The health of a node's peers, based on direct observation and not on gossip.

A link is down from the node's start until its handshake, and nothing is sent on it. :mod:`kvbus.core.health.signals`
lists the other states.

A peer whose disk has stalled keeps sending frames. A peer therefore also becomes silent if it was sent a write and has
acknowledged none for ``silent_after`` seconds. It stays silent until it acknowledges a write or answers a probe, which
it does only after an fsync. Reads prefer other replicas to such a peer. A read that is sent to the peer does wait for
the response, because most reads do not need the disk.

Every choice of a peer uses :meth:`PeerHealth.rank`, directly or through :meth:`PeerHealth.ranked`,
:meth:`PeerHealth.best` or :meth:`PeerHealth.candidates`. Other decisions ask a named question, such as
:meth:`PeerHealth.is_slow`. Only this package reads the masks behind the answers.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from typing import NamedTuple

from kvbus.core.health.own_pauses import OwnPauses
from kvbus.core.health.signals import CONGESTION_SECONDS, Impairment, Need
from kvbus.core.quorum import ReplicaSet
from kvbus.core.types import NodeIndex, NodeMask

_SAMPLES = 128
_REFRESH_SAMPLES = 32
_READ_SECONDS = 0.05
"""The time in which a node reads the frames that have arrived while it was blocked."""
_OVERDUE_SECONDS = 0.35
"""A peer from which frames are expected is overdue after this time, which exceeds the interval of idle heartbeats."""
_HEARTBEAT_MEMORY_SECONDS = 1.0
"""Further heartbeats are expected for this long after the latest one. They end if a group's leader changes."""


@dataclass(slots=True, eq=False)
class PeerLink:
    """The link to one peer: its state, the number of outstanding responses, and the response latency."""

    hedge_after: float
    median_seconds: float
    is_up: bool = False
    heard_at: float = -inf
    heartbeat_at: float = -inf
    requested_at: float = -inf
    outstanding: int = 0
    # When the peer becomes silent unless a frame arrives first. It is inf if no response is outstanding.
    silent_at: float = inf
    # When the peer becomes silent unless it acknowledges a write first. It is inf if no write was sent since the last
    # acknowledgement.
    stalled_at: float = inf
    samples: deque[float] = field(default_factory=lambda: deque(maxlen=_SAMPLES))
    new_samples: int = 0


class HealthReport(NamedTuple):
    """The judgements that a node reports to clients and operators."""

    unreachable: NodeMask
    hung: NodeMask
    slow: NodeMask
    probation: NodeMask


class PeerHealth:
    """One node's judgement of all its peers.

    A read is hedged, which means that it is also sent to the next replica, when a peer has not responded within the
    99th percentile of its recent response times. :class:`kvbus.core.links.Links` describes the arguments.
    """

    def __init__(
        self,
        me: NodeIndex,
        count: int,
        *,
        silent_after: float,
        hedge_floor: float,
        hedge_first: float,
        dc: str,
        failure_timeout_seconds: float,
    ) -> None:
        self.me = me
        self.dc = dc
        self.silent_after = silent_after
        self.failure_timeout_seconds = failure_timeout_seconds
        self.own_pauses = OwnPauses()
        self._postponed_until = -inf
        # No peer can become silent, and no congestion can end, before this time.
        self.next_silence = inf
        # Whether a peer was silent when ``next_silence`` was last computed. If none was, all peers are responsive until
        # that time, and a request does not have to look at each link.
        self._had_silent = False
        self._hedge_floor = hedge_floor
        self._hedge_first = hedge_first
        self._links = [PeerLink(hedge_first, hedge_first) for _ in range(count)]
        # A local read waits only for this node's own disk.
        self._links[me].hedge_after = self._links[me].median_seconds = hedge_floor
        self._up: NodeMask = 1 << me
        # The peers that are connected but hung. They are not in ``_up``.
        self.hung: NodeMask = 0
        # All peers on probation, which impairs only some of them, and those whose latest outage was a crash.
        self.on_probation: NodeMask = 0
        self.crashed: NodeMask = 0
        # The peers on probation that have worked for a while after a single outage.
        self.recovered: NodeMask = 0
        # The time of the latest failure of each peer on probation.
        self.failed_at: dict[NodeIndex, float] = {}
        # The peers whose links have recently been saturated by data, even if those links are idle now.
        self.narrow: NodeMask = 0
        # The peers that have each impairment, and those that have any. Silence is derived from the links instead.
        self.marked: dict[Impairment, NodeMask] = dict.fromkeys(Impairment, 0)
        self._impaired: NodeMask = 0
        # For each congested link, the seconds that queueing may add to a round trip. Other objects share this dict.
        self.delays: dict[NodeIndex, float] = {}
        self._congested_until: dict[NodeIndex, float] = {}
        self.lost_total = 0
        # The peers whose link has an injected fault. The transport sets this mask.
        self.faulty_peers: NodeMask = 0

    def grow(self, count: int) -> None:
        """Add links for a topology that has ``count`` members, including former ones."""
        self._links += [PeerLink(self._hedge_first, self._hedge_first) for _ in range(count - len(self._links))]

    def set(self, peer: NodeIndex, is_up: bool, *, is_hung: bool = False) -> None:
        """Record that the link to ``peer`` has come up or gone down. With ``is_hung``, its connection remains open."""
        self.hung = self.hung | 1 << peer if is_hung else self.hung & ~(1 << peer)
        link = self._links[peer]
        if link.is_up and not is_up:
            self.lost_total += 1
        link.is_up = is_up
        link.outstanding = 0
        link.silent_at = link.stalled_at = inf
        self._up = self._up | 1 << peer if is_up else self._up & ~(1 << peer)

    def reachable(self) -> NodeMask:
        """Return the nodes that frames can be sent to. It always includes this node."""
        return self._up

    def connected(self) -> NodeMask:
        """Return the nodes that are reachable or hung."""
        return self._up | self.hung

    def responsive(self, now: float) -> NodeMask:
        """Return the reachable nodes that are not silent."""
        mask = self._up
        if now < self.next_silence and not self._had_silent:
            return mask
        for peer, link in enumerate(self._links):
            if now >= link.silent_at or now >= link.stalled_at:
                mask &= ~(1 << peer)
        return mask

    def readable(self, now: float) -> NodeMask:
        """Return the nodes that reads wait for.

        It includes peers that are silent only for a stalled disk.
        """
        mask = self._up
        if now < self.next_silence and not self._had_silent:
            return mask
        for peer, link in enumerate(self._links):
            if now >= link.silent_at:
                mask &= ~(1 << peer)
        return mask

    def _postpone_silence(self, now: float) -> None:
        previous, self._postponed_until = self._postponed_until, now + _READ_SECONDS

        def postponed(at: float) -> float:
            return self._postponed_until if self.next_silence <= at <= now and at > previous else at

        for link in self._links:
            link.silent_at, link.stalled_at = postponed(link.silent_at), postponed(link.stalled_at)

    def poll(self, now: float, *, has_unread_frames: bool = False) -> bool:
        """Return whether a peer may have become silent since the last call. Call again at ``next_silence``.

        With ``has_unread_frames``, and just after a pause of this node, the peers that are about to become silent get a
        moment more, but only once.
        """
        if now < self.next_silence:
            return False
        if has_unread_frames or now == self.own_pauses.ended_at:
            self._postpone_silence(now)
        times = [at for link in self._links for at in (link.silent_at, link.stalled_at)]
        for peer, until in list(self._congested_until.items()):
            if now < until:
                times.append(until)
            else:
                del self._congested_until[peer], self.delays[peer]
        self.next_silence = min((at for at in times if at > now), default=inf)
        self._had_silent = min(times) <= now
        return True

    def expect_response(self, peer: NodeIndex, now: float) -> None:
        """Record a request to ``peer``. It becomes silent unless it sends a frame in time."""
        link = self._links[peer]
        link.outstanding += 1
        link.requested_at = now
        if link.silent_at == inf:
            link.silent_at = at = now + self.silent_after
            if at < self.next_silence:
                self.next_silence = at

    def expect_write_ack(self, peer: NodeIndex, now: float) -> None:
        """Record a write to ``peer``. This combines :meth:`expect_response` and :meth:`expect_durable`."""
        link, at = self._links[peer], now + self.silent_after
        link.outstanding += 1
        link.requested_at = now
        if link.silent_at == inf:
            link.silent_at = at
        if link.stalled_at == inf:
            link.stalled_at = at
        if at < self.next_silence:
            self.next_silence = at

    def expect_durable(self, peer: NodeIndex, now: float) -> None:
        """Record that ``peer`` was sent a write. It becomes silent unless it acknowledges one in time."""
        link = self._links[peer]
        if link.stalled_at == inf:
            link.stalled_at = at = now + self.silent_after
            if at < self.next_silence:
                self.next_silence = at

    def record_frame(self, peer: NodeIndex, now: float) -> None:
        """Record that a frame has arrived from ``peer``."""
        link = self._links[peer]
        link.heard_at = now
        if link.outstanding:
            link.silent_at = at = now + self.silent_after
            if at < self.next_silence:
                self.next_silence = at
        else:
            link.silent_at = inf

    def heard_at(self, peer: NodeIndex) -> float:
        """Return when the latest frame arrived from ``peer``."""
        return self._links[peer].heard_at

    def record_heartbeat(self, peer: NodeIndex, now: float) -> None:
        """Record that ``peer`` has sent or answered a Raft heartbeat, so that further frames are expected from it."""
        self._links[peer].heartbeat_at = now

    def is_overdue(self, peer: NodeIndex, now: float) -> bool:
        """Return whether ``peer`` has sent nothing for a while, although a response or a heartbeat is expected."""
        link = self._links[peer]
        is_expected = link.silent_at < inf or now < link.heartbeat_at + _HEARTBEAT_MEMORY_SECONDS
        return is_expected and now >= link.heard_at + _OVERDUE_SECONDS

    def record_dependence(self, peer: NodeIndex, now: float) -> None:
        """Record that this node depends on ``peer`` as if it had sent a request, as a follower does on its leader."""
        self._links[peer].requested_at = now

    def requested_at(self, peer: NodeIndex) -> float:
        """Return when the latest request was sent to ``peer``."""
        return self._links[peer].requested_at

    def record_congestion(self, peer: NodeIndex, delay_seconds: float, now: float) -> None:
        """Record that data has reached ``peer``, or has arrived from it, after a delay in a queue."""
        # A request and its response can each have the longest delay.
        self.delays[peer] = max(self.delays.get(peer, 0.0), 2 * delay_seconds)
        self._congested_until[peer] = until = now + CONGESTION_SECONDS
        self.next_silence = min(self.next_silence, until)
        link = self._links[peer]
        if now < link.stalled_at < until:
            link.stalled_at = until
        if link.silent_at < until:
            link.silent_at = until

    def settled(self, peer: NodeIndex) -> None:
        """Record that one response has arrived from ``peer``."""
        link = self._links[peer]
        if link.outstanding > 1:
            link.outstanding -= 1
        else:
            link.outstanding, link.silent_at = 0, inf

    def cancel_request(self, peer: NodeIndex) -> None:
        """Stop waiting for one response from ``peer``. A silent peer remains silent."""
        link = self._links[peer]
        if link.outstanding:
            link.outstanding -= 1

    def observe(self, peer: NodeIndex, seconds: float) -> None:
        """Record the response time of one read from ``peer``, and periodically update the delay for hedging."""
        link = self._links[peer]
        link.samples.append(seconds)
        link.new_samples += 1
        if link.new_samples >= _REFRESH_SAMPLES:
            link.new_samples, ordered = 0, sorted(link.samples)
            link.hedge_after = max(self._hedge_floor, ordered[len(ordered) * 99 // 100])
            link.median_seconds = ordered[len(ordered) // 2]

    def hedge_after(self, peer: NodeIndex) -> float:
        """Return how many seconds to wait for ``peer`` before the read is also sent to another replica.

        For this node itself, the result is ``hedge_floor``.
        """
        return self._links[peer].hedge_after

    def median_seconds(self, peer: NodeIndex) -> float:
        """Return how long a read from ``peer`` usually takes. Unlike :meth:`hedge_after`, it ignores a brief outage."""
        return self._links[peer].median_seconds

    def mark(self, impairment: Impairment, peers: NodeMask) -> None:
        self.marked[impairment], self._impaired = peers, 0
        for mask in self.marked.values():
            self._impaired |= mask

    def mark_peer(self, impairment: Impairment, peer: NodeIndex, *, is_impaired: bool) -> None:
        self.mark(impairment, self.marked[impairment] & ~(1 << peer) | is_impaired << peer)

    def is_hung(self, peer: NodeIndex) -> bool:
        """Return whether ``peer`` is connected but does not answer probes."""
        return self.hung >> peer & 1 == 1

    def is_slow(self, peer: NodeIndex) -> bool:
        """Return whether the probes of ``peer`` keep returning late."""
        return self.marked[Impairment.SLOW] >> peer & 1 == 1

    def slow_peers(self) -> NodeMask:
        """Return the peers that are slow, whether or not they are reachable."""
        return self.marked[Impairment.SLOW]

    def without_slow(self, nodes: NodeMask) -> NodeMask:
        return nodes & ~self.marked[Impairment.SLOW]

    def has_full_peer(self) -> bool:
        """Return whether any peer has reported a full disk."""
        return self.marked[Impairment.FULL] != 0

    def full_among(self, nodes: NodeMask) -> NodeMask:
        """Return those of ``nodes`` that have reported a full disk."""
        return nodes & self.marked[Impairment.FULL]

    def unreliable(self) -> NodeMask:
        """Return the reachable peers that are slow or on probation."""
        return self._impaired and self._up & (self.marked[Impairment.SLOW] | self.marked[Impairment.PROBATION])

    def badly_linked(self) -> NodeMask:
        """Return the unreliable peers whose link may be at fault, because their latest outage was not a crash."""
        return self.unreliable() & ~self.crashed

    def well_linked(self) -> NodeMask:
        """Return the reachable nodes whose links give no cause for doubt.

        A node avoids at most half of the members, but a fault of its own network puts all its peers on probation.
        An earlier outage of one peer must not make another peer's fault look like such a fault of this node.
        """
        return self.reachable() & ~((self.unreliable() | self.on_probation) & ~(self.crashed | self.recovered))

    def failed_last(self, nodes: Iterable[NodeIndex]) -> NodeIndex | None:
        """Return the one of ``nodes`` whose failure is the most recent, or None if none is on probation."""
        return max(self.failed_at.keys() & nodes, key=self.failed_at.__getitem__, default=None)

    def reasons_to_depose(self, leader: NodeIndex, now: float) -> int:
        """Return the sum of the impairments for which this node would depose ``leader``."""
        if not (self.unreliable() | self.narrow) >> leader & 1:
            return 0
        worst = Impairment.SLOW | Impairment.PROBATION
        # If all links are narrow, only those of the leader are saturated, and its successor would be just as slow.
        return worst if self.narrow >> leader & 1 else self.rank(leader, now) & worst

    def judgements(self) -> object:
        """Return a value that changes whenever a peer's marked impairments or its probation change."""
        return self.marked.copy(), self.on_probation

    def report(self, members: NodeMask) -> HealthReport:
        slow = self._up & self.marked[Impairment.SLOW]
        return HealthReport(members & ~self._up, members & self.hung, members & slow, members & self.on_probation)

    def rank(self, node: NodeIndex, now: float, need: Need = Need.REQUEST) -> int:
        """Return the sum of a node's impairments that matter for ``need``. A lower rank is better, and 0 is healthy."""
        rank = 0 if self.responsive(now) >> node & 1 else Impairment.SILENT
        if self._impaired >> node & 1:
            rank += sum(impairment for impairment, peers in self.marked.items() if peers >> node & 1)
        ignored: int = need.value
        return rank & ~ignored

    def ranked(self, nodes: Iterable[NodeIndex], now: float, need: Need = Need.REQUEST) -> list[NodeIndex]:
        """Return the reachable ones of ``nodes``, with the best first. Nodes of equal rank keep their order."""
        reachable = [node for node in nodes if self._up >> node & 1]
        if self._impaired or self.responsive(now) != self._up:
            reachable.sort(key=lambda node: self.rank(node, now, need))
        return reachable

    def best(self, nodes: Iterable[NodeIndex], now: float, need: Need = Need.REQUEST) -> list[NodeIndex]:
        """Return the reachable ones of ``nodes`` that share the best rank."""
        ranked = self.ranked(nodes, now, need)
        while len(ranked) > 1 and self.rank(ranked[-1], now, need) > self.rank(ranked[0], now, need):
            ranked.pop()
        return ranked

    def candidates(self, replicas: ReplicaSet, turn: int, now: float) -> list[NodeIndex]:
        """Return the reachable replicas for a request, with the most preferred one last.

        This node is preferred. Among peers of equal rank, the local ones come next, and ``turn`` rotates their order.
        """
        local_mask = replicas.dc_masks.get(self.dc, 0)
        if replicas.mask == local_mask & self.responsive(now) & ~self._impaired:
            rotations = _rotations(replicas.nodes, self.me)
            return [*rotations[turn % len(rotations)]]
        rotations = _rotations(tuple([node for node in replicas.nodes if self._up >> node & 1]), self.me)
        near = local_mask | 1 << self.me
        by_distance = sorted(rotations[turn % len(rotations)], key=lambda node: near >> node & 1)
        return self.ranked(reversed(by_distance), now)[::-1]

    def states(self, now: float) -> dict[NodeIndex, str]:
        """Return the state of each node as this node observes it: ``up``, ``silent`` (or hung) or ``down``."""
        responsive, connected = self.responsive(now), self.connected()
        names: dict[NodeIndex, str] = {}
        for peer in range(len(self._links)):
            bit = 1 << peer
            names[NodeIndex(peer)] = "up" if responsive & bit else "silent" if connected & bit else "down"
        return names


@lru_cache(maxsize=4096)
def _rotations(nodes: tuple[NodeIndex, ...], me: NodeIndex) -> list[list[NodeIndex]]:
    """Return each rotation of the peers among ``nodes``, followed by ``me`` if it is among them."""
    peers = [node for node in nodes if node != me]
    return [peers[start:] + peers[:start] + [me] * (me in nodes) for start in range(len(peers) or 1)]
