"""The state of this node's links to its peers, based on direct observation and not on gossip.

======  ==================================  ===============================================================
state   entered when                        meaning
======  ==================================  ===============================================================
down    the node starts, or on ``lost``     Nothing is sent. Requests skip the peer's replicas immediately.
up      on ``established``                  Frames are sent, and responses are expected.
silent  a response is outstanding, and      Frames are still sent, but requests do not wait for the peer.
        nothing has arrived for             Only a frame from the peer or a new link ends this state.
        ``silent_after`` seconds
hung    the peer is connected, but has      Requests treat the link as down. A frame from the peer ends this
        not answered a probe                state. See :mod:`kvbus.cluster.hang_detector`.
======  ==================================  ===============================================================

A peer whose disk has stalled keeps sending frames. A peer therefore also becomes silent if it was sent a write and has
acknowledged none for ``silent_after`` seconds. It stays silent until it acknowledges a write or answers a probe, which
it does only after an fsync. Reads prefer other replicas to such a peer. A read that is sent to the peer does wait for
the response, because most reads do not need the disk.

A link is *congested* while data moves over it but is queued on the way. The peer does not become silent then, and
timeouts are extended by ``Links.delays``.

Other components report a peer's further impairments with :meth:`Links.mark`. Every choice of a peer uses the ranking
that follows from them, through :meth:`Links.ranked`, :meth:`Links.best` or :meth:`Links.candidates`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from enum import Enum, IntEnum
from functools import lru_cache
from math import inf

from kvbus.core.quorum import ReplicaSet
from kvbus.core.types import NodeIndex, NodeMask

_SAMPLES = 128
_REFRESH_SAMPLES = 32
_MARK_BYTES = 1 << 20
_MIN_LAG_SECONDS, _MAX_LAG_SECONDS = 0.15, 0.55
_READ_SECONDS = 0.05
"""The time in which a node reads the frames that have arrived while it was blocked."""
_CONGESTION_SECONDS = 1.0
"""How long a link counts as congested after the last report."""


class Impairment(IntEnum):
    """The reasons to prefer another member to a reachable one. Each outweighs all smaller ones together."""

    PROBATION = 1
    SLOW = 2
    FULL = 4
    STOPPING = 8
    SILENT = 16


class Need(Enum):
    """The purposes for which a member is chosen. The value holds the impairments that do not matter."""

    REQUEST = Impairment.FULL
    LEADERSHIP = 0


class PeerLink:
    """The link to one peer: its state, the number of outstanding responses, and the response latency."""

    __slots__ = (
        "acked_bytes",
        "heard_at",
        "hedge_after",
        "is_up",
        "marks",
        "median_seconds",
        "new_samples",
        "outstanding",
        "requested_at",
        "samples",
        "sent_bytes",
        "silent_at",
        "stalled_at",
    )

    def __init__(self, hedge_first_seconds: float) -> None:
        self.is_up = False
        self.heard_at = self.requested_at = -inf
        self.outstanding = 0
        # ``sent_bytes`` and ``acked_bytes`` count the bytes of writes that were sent and acknowledged since the link
        # came up. About once per MiB, ``marks`` records a batch id and the bytes sent up to that batch.
        self.sent_bytes = self.acked_bytes = 0
        self.marks: deque[tuple[int, int]] = deque()
        # When the peer becomes silent unless a frame arrives first. It is inf if no response is outstanding.
        self.silent_at = inf
        # When the peer becomes silent unless it acknowledges a write first. It is inf if no write was sent since the
        # last acknowledgement.
        self.stalled_at = inf
        self.hedge_after = self.median_seconds = hedge_first_seconds
        self.samples: deque[float] = deque(maxlen=_SAMPLES)
        self.new_samples = 0


class Links:
    """The links of one node to all its peers.

    A read is hedged, which means that it is also sent to the next replica, when a peer has not responded within the
    99th percentile of its recent response times.

    Args:
        me: This node's short id, which is its index in the topology's list of members.
        count: The number of members, including former ones.
        silent_after: The seconds without a frame after which a peer with an outstanding response is silent.
        hedge_floor: The minimum delay in seconds before a read is hedged.
        hedge_first: The delay in seconds that applies until enough response times have been measured.
        waiting_bytes: The backpressure limit. A peer with more unacknowledged bytes of writes receives no further
            writes until its backlog has fallen to half of the limit. Without the limit, writes for a slow peer would
            pile up in the memory of the sender or the peer.
        dc: This node's data centre. Replicas in it are preferred.
    """

    def __init__(
        self,
        me: NodeIndex,
        count: int,
        *,
        silent_after: float = 0.5,
        hedge_floor: float = 0.005,
        hedge_first: float = 0.05,
        waiting_bytes: int = 64 << 20,
        dc: str = "",
    ) -> None:
        self.me = me
        self.dc = dc
        self.silent_after = silent_after
        self._postponed_until = -inf
        # No peer can become silent, and no congestion can end, before this time.
        self.next_silence = inf
        # Whether a peer was silent when ``next_silence`` was last computed. If none was, all peers are responsive until
        # that time, and a request does not have to look at each link.
        self._had_silent = False
        self._hedge_floor = hedge_floor
        self._hedge_first = hedge_first
        self._links = [PeerLink(hedge_first) for _ in range(count)]
        # A local read waits only for this node's own disk.
        self._links[me].hedge_after = self._links[me].median_seconds = hedge_floor
        self._waiting_bytes = waiting_bytes
        # A smaller backlog gets no mark, so it counts as unacknowledged until it has grown.
        self._negligible_bytes = waiting_bytes >> 10
        self._up: NodeMask = 1 << me
        # The peers that are connected but hung. They are not in ``_up``.
        self.hung: NodeMask = 0
        # All peers on probation, which impairs only some of them, and those whose latest outage was a crash.
        self.on_probation: NodeMask = 0
        self.crashed: NodeMask = 0
        # The peers whose links have recently been saturated by data, even if those links are idle now.
        self.narrow: NodeMask = 0
        # The peers that have each impairment, and those that have any. Silence is derived from the links instead.
        self.marked: dict[Impairment, NodeMask] = dict.fromkeys(Impairment, 0)
        self._impaired: NodeMask = 0
        self._backpressured: NodeMask = 0
        # For each congested link, the seconds that queueing may add to a round trip. Other objects share this dict.
        self.delays: dict[NodeIndex, float] = {}
        self._congested_until: dict[NodeIndex, float] = {}
        self.lost_total = 0
        # The peers whose link has an injected fault. The transport sets this mask.
        self.faulty_peers: NodeMask = 0
        # The reason why this node rejects all clients, or empty while it serves them. The reason is set in two cases:
        # the node has left the cluster, or peers have rejected the node and no peer has accepted it since it started.
        self.rejected_reason = ""
        # True while that reason results from a handshake, and not only from a new or copied data directory.
        self.is_refused = False
        # True if this node stays apart from all peers, to preserve committed writes that they have lost.
        self.is_diverged = False
        # The peers that stay apart for that reason. No rebuild waits for them.
        self.diverged_peers: NodeMask = 0
        # The peers that have accepted this node since it started.
        self._accepted_by: NodeMask = 0
        self._has_left = False
        # True once another member has reported that this node is no longer a member.
        self.is_removal_confirmed = False

    def grow(self, count: int) -> None:
        """Add links for a topology that has ``count`` members, including former ones."""
        self._links += [PeerLink(self._hedge_first) for _ in range(count - len(self._links))]

    def set(self, peer: NodeIndex, is_up: bool, *, is_hung: bool = False) -> None:
        """Record that the link to ``peer`` has come up or gone down. With ``is_hung``, its connection remains open."""
        self.hung = self.hung | 1 << peer if is_hung else self.hung & ~(1 << peer)
        link = self._links[peer]
        if link.is_up and not is_up:
            self.lost_total += 1
        if is_up and not self._has_left:
            self._accepted_by |= 1 << peer
            self.rejected_reason, self.is_refused = "", False
        link.is_up = is_up
        link.outstanding = 0
        link.silent_at = link.stalled_at = inf
        link.sent_bytes = link.acked_bytes = 0
        link.marks.clear()
        self._backpressured &= ~(1 << peer)
        self._up = self._up | 1 << peer if is_up else self._up & ~(1 << peer)

    def record_rejection(self, reason: str, *, is_presumed: bool = False) -> None:
        """Record that a peer has rejected this node in a handshake, or with ``is_presumed`` that a peer might.

        If no peer has accepted this node since it started, the node stops serving clients, because their writes would
        never be replicated.
        """
        if not (self._accepted_by or self._has_left or self.is_diverged):
            self.rejected_reason = f"no other member has accepted this node: {reason}"
            self.is_refused = not is_presumed

    def record_misplacement(self, reason: str) -> None:
        """Record that this node is among the nodes of another cluster. It rejects all clients until a link comes up."""
        if not self._has_left:
            self.rejected_reason, self.is_refused = reason, True

    def record_divergence(self, reason: str) -> None:
        """Record that this node's data contradicts the cluster's. It rejects all clients, and no link comes up."""
        self.rejected_reason = reason
        self.is_refused = self.is_diverged = True

    def became_only_member(self) -> None:
        """Record that all other members were removed. No peer can accept this node any more, so it serves clients."""
        if not self._has_left:
            self.rejected_reason, self.is_refused = "", False

    def record_removal(self, *, is_confirmed: bool = True) -> None:
        """Record that this node has left the cluster. It rejects all clients from now on.

        ``is_confirmed`` is False if the news comes from this node's own topology, and not from another member.
        """
        self.is_removal_confirmed |= is_confirmed
        self.rejected_reason, self._has_left = "this node is no longer a member of the cluster", True

    def has_met(self, nodes: NodeMask) -> bool:
        """Return whether each peer among ``nodes`` has accepted this node since it started."""
        return not nodes & ~(self._accepted_by | 1 << self.me)

    def reachable(self) -> NodeMask:
        """Return the nodes that frames can be sent to. It always includes this node."""
        return self._up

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

        With ``has_unread_frames``, the peers that are about to become silent get a moment more, but only once.
        """
        if now < self.next_silence:
            return False
        if has_unread_frames:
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

    def healthy(self, now: float) -> NodeMask:
        """Return the nodes that are writable and responsive."""
        is_none_silent = now < self.next_silence and not self._had_silent
        return (self._up if is_none_silent else self.responsive(now)) & ~self._backpressured

    def writable(self) -> NodeMask:
        """Return the reachable nodes that are not under backpressure."""
        return self._up & ~self._backpressured

    def sent(self, peer: NodeIndex, now: float, size: int = 0, batch: int = 0) -> None:
        """Record a request to ``peer`` that expects a response.

        For a write, pass its ``batch`` id and byte ``size``.
        """
        link = self._links[peer]
        link.outstanding += 1
        link.requested_at = now
        if size:
            self.wrote(peer, size, batch)
        if link.silent_at == inf:
            link.silent_at = at = now + self.silent_after
            if at < self.next_silence:
                self.next_silence = at

    def sent_write(self, peer: NodeIndex, now: float, size: int, batch: int) -> None:
        """Record a write that ``peer`` must acknowledge. This combines :meth:`sent` and :meth:`expect_durable`."""
        self.wrote(peer, size, batch)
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

    def wrote(self, peer: NodeIndex, size: int, batch: int) -> None:
        """Add the ``size`` bytes of ``batch`` to the backlog of ``peer``, whether or not a response is awaited."""
        link = self._links[peer]
        link.sent_bytes = total = link.sent_bytes + size
        if total - link.acked_bytes < self._negligible_bytes:
            return
        if not link.marks or total - link.marks[-1][1] >= _MARK_BYTES:
            link.marks.append((batch, total))
        if total - link.acked_bytes > self._waiting_bytes:
            self._backpressured |= 1 << peer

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
        self._congested_until[peer] = until = now + _CONGESTION_SECONDS
        self.next_silence = min(self.next_silence, until)
        link = self._links[peer]
        if now < link.stalled_at < until:
            link.stalled_at = until
        if link.silent_at < until:
            link.silent_at = until

    def record_write_ack(self, peer: NodeIndex, batch: int) -> None:
        """Record that ``peer`` has finished storing all writes up to ``batch``. Batch ids increase."""
        link = self._links[peer]
        link.stalled_at = inf
        marks = link.marks
        while marks and marks[0][0] <= batch:
            link.acked_bytes = marks.popleft()[1]
        if self._backpressured and link.sent_bytes - link.acked_bytes <= self._waiting_bytes // 2:
            self._backpressured &= ~(1 << peer)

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
        """Record that exactly ``peers`` have ``impairment``."""
        self.marked[impairment], self._impaired = peers, 0
        for mask in self.marked.values():
            self._impaired |= mask

    def unreliable(self) -> NodeMask:
        """Return the reachable peers that are slow or on probation."""
        return self._impaired and self._up & (self.marked[Impairment.SLOW] | self.marked[Impairment.PROBATION])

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
        responsive, connected = self.responsive(now), self._up | self.hung
        names: dict[NodeIndex, str] = {}
        for peer in range(len(self._links)):
            bit = 1 << peer
            names[NodeIndex(peer)] = "up" if responsive & bit else "silent" if connected & bit else "down"
        return names

    def lagging(self, now: float) -> list[int]:
        """Return the peers that respond late to writes, but that may still catch up. Only plug-ins use this method."""
        due = (min(link.stalled_at, link.silent_at if link.sent_bytes else inf) for link in self._links)
        return [
            peer for peer, at in enumerate(due) if _MIN_LAG_SECONDS < now - at + self.silent_after < _MAX_LAG_SECONDS
        ]

    # Plug-ins may use these earlier names.
    forgiven, took, look_ahead = cancel_request, record_write_ack, poll
    heard, fenced, left = record_frame, record_rejection, record_removal


@lru_cache(maxsize=4096)
def _rotations(nodes: tuple[NodeIndex, ...], me: NodeIndex) -> list[list[NodeIndex]]:
    """Return each rotation of the peers among ``nodes``, followed by ``me`` if it is among them."""
    peers = [node for node in nodes if node != me]
    return [peers[start:] + peers[:start] + [me] * (me in nodes) for start in range(len(peers) or 1)]
