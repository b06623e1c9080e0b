"""The detection of hung peers. Source: PEER_PROTOCOL.md, "Hung peers".

ZeroMQ's own thread answers heartbeats, so the connections of a node stay open while its event loop is blocked. The
detector therefore probes its links, and reports a link as down if no frame follows. Any frame restores the link. The
rest of the node handles a hung peer exactly as it handles a dead one.

A peer that keeps answering late, or much later than its neighbours, is *slow*. Its link stays up, but nodes and clients
prefer other members.
"""

from dataclasses import dataclass
from math import inf
from typing import Protocol

from kvbus.core.health.own_pauses import IDLE_SECONDS
from kvbus.core.health.peers import PeerHealth
from kvbus.core.health.round_trips import RoundTrips
from kvbus.core.health.signals import (
    HUNG_TIMEOUTS,
    LATE_PROBES,
    NARROW_SECONDS,
    RECENT_CHECKS,
    SLOW_SECONDS,
    UNANSWERED_PROBES,
    Impairment,
)
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex, NodeMask

_CHECK_SECONDS = 0.5
_PROBES_PER_SECOND = 4
"""The average rate of probes on healthy links, which does not grow with the cluster."""
_MAX_PAUSE_SECONDS, _PAUSE_MEMORY_SECONDS = 8.0, 60.0
"""A peer that has recovered from a short pause is allowed that much more time for a while, so a link does not flap."""


class Prober(Protocol):
    """The sender of the probes, which are the queries of :class:`kvbus.cluster.clock.ClusterClock`."""

    unanswered: dict[NodeIndex, float]
    round_trips: RoundTrips[NodeIndex]

    def query(self, peer: NodeIndex, now: float, out: Effects) -> bool: ...


@dataclass(slots=True)
class _Peer:
    """A connected peer. ``waited_seconds`` is the age of its oldest unanswered probe, or None if there is none.

    ``late_checks`` and ``unanswered_checks`` have one bit for each recent check, with the latest one lowest.
    """

    waited_seconds: float | None = None
    pause_seconds: float = 0.0
    paused_at: float = 0.0
    probed_at: float = -inf
    is_overdue: bool = False
    late_checks: int = 0
    unanswered_checks: int = 0
    slow_until: float = -inf
    narrow_until: float = -inf


class HangDetector:
    """Maintains the signals hung, slow and narrow.

    Attributes:
        check_at: The time of the next check. Healthy links need no timer, because an idle node steps for gossip.
        has_suspects: Whether a peer has recently been late, so that the checks need a timer.
        failing: The peers that are hung, or that would be without the allowance for their earlier pauses, and the slow
            peers. A congested link to another data centre does not count, because it is not the fault of a member.
        late: The peers that left a probe unanswered from one check to the latest, with the same exception.
    """

    def __init__(self, topology: Topology, links: PeerHealth, prober: Prober) -> None:
        self._topology, self._links, self._probe = topology, links, prober.query
        self._unanswered, self._round_trips = prober.unanswered, prober.round_trips
        self._peers: dict[NodeIndex, _Peer] = {}
        self.check_at = self._checked_at = self._wake_at = 0.0
        # The length of this node's own pauses up to the latest check.
        self._own_pause_seconds = 0.0
        self.has_suspects = False
        self.failing: NodeMask = 0
        self.late: NodeMask = 0

    def step(self, tick: Tick, out: Effects) -> Tick:
        """Return ``tick`` with a link event for each peer that has begun or ceased to hang."""
        links, now = self._links, tick.now
        for peer, is_up in tick.links:
            self._round_trips.forget(peer)
            if is_up:
                self._peers[peer] = _Peer()
            else:
                self._peers.pop(peer, None)
        events: list[tuple[NodeIndex, bool]] = []
        if links.hung:
            events += [(peer, True) for peer in dict(tick.frames) if links.is_hung(peer)]
        if now >= self.check_at:
            events += [(peer, False) for peer in self._check(now, out)]
        for peer, is_up in events:
            links.set(peer, is_up, is_hung=not is_up)
            if is_up:
                out.trace("link_up", peer=self._topology.members[peer].name)
            else:
                out.trace("link_down", peer=self._topology.members[peer].name, reason="it has stopped responding")
        return tick.replace(links=tick.links + events) if events else tick

    def keep_probing(self, out: Effects) -> None:
        """Request a step for the next probes.

        Two nodes that consider each other hung exchange nothing else, and a starved peer's frames would trigger the
        checks just while that peer runs. A peer that is already known to be hung needs fewer checks.
        """
        out.wake(self._wake_at)

    def _check(self, now: float, out: Effects) -> list[NodeIndex]:
        """Judge each peer, send the probes that are due, and return the peers that have just timed out."""
        links, timed_out = self._links, list[NodeIndex]()
        previous, self._checked_at, self.check_at = self._checked_at, now, now + _CHECK_SECONDS
        paused_seconds = links.own_pauses.total_seconds - self._own_pause_seconds
        self._own_pause_seconds = links.own_pauses.total_seconds
        self.failing = self.late = 0
        # A lag is measured against the other peers, so their round trips must be current too.
        is_any_lagging = any(map(self._round_trips.lags, self._peers))
        for peer, state in self._peers.items():
            is_unanswered = self._judge_speed(peer, state, previous, paused_seconds, now)
            if peer not in links.delays or self._topology.members[peer].dc == links.dc:
                self.failing |= (now < state.slow_until) << peer
                self.late |= is_unanswered << peer
            is_due = self._is_probe_due(peer, state, is_any_lagging, now)
            if self._has_timed_out(peer, state, previous, now - previous - paused_seconds):
                timed_out.append(peer)
            if state.waited_seconds is not None:
                self._probe(peer, now, out)
            elif is_due and self._probe(peer, now, out):
                state.waited_seconds, state.probed_at = 0.0, now
        suspects = mask_of([peer for peer, state in self._peers.items() if state.late_checks])
        self.has_suspects = suspects != 0
        self._wake_at = self.check_at if suspects & ~links.hung else now + IDLE_SECONDS
        links.mark(Impairment.SLOW, mask_of([peer for peer, state in self._peers.items() if now < state.slow_until]))
        links.narrow = mask_of([peer for peer, state in self._peers.items() if now < state.narrow_until])
        return timed_out

    def _judge_speed(self, peer: NodeIndex, state: _Peer, previous: float, paused_seconds: float, now: float) -> bool:
        """Record whether ``peer`` is slow or narrow. Return whether it has ignored a probe since ``previous``.

        This node has been paused for ``paused_seconds`` since then. A response may have waited for that long, so that
        time counts neither towards the age of a probe nor towards the latest round trip.
        """
        links, sent_by = self._links, previous - paused_seconds
        # The clock's own queries replace the time of an unanswered probe, so the lack of any frame counts too.
        is_ignored = state.waited_seconds is not None and links.heard_at(peer) <= sent_by
        is_unanswered = is_ignored or self._unanswered.get(peer, inf) <= sent_by
        is_late = is_unanswered or self._round_trips.lags(peer, self._round_trips.latest(peer) - paused_seconds)
        state.late_checks = (state.late_checks << 1 | is_late) % (1 << RECENT_CHECKS)
        state.unanswered_checks = (state.unanswered_checks << 1 | is_unanswered) % (1 << RECENT_CHECKS)
        keeps_missing = is_unanswered and state.unanswered_checks.bit_count() >= UNANSWERED_PROBES
        if keeps_missing or (is_late and state.late_checks.bit_count() >= LATE_PROBES):
            state.slow_until = now + SLOW_SECONDS
            if peer in links.delays:
                state.narrow_until = now + NARROW_SECONDS
        return is_unanswered

    def _is_probe_due(self, peer: NodeIndex, state: _Peer, is_any_lagging: bool, now: float) -> bool:
        links, due_before = self._links, now - len(self._peers) / _PROBES_PER_SECOND
        is_needed = state.probed_at < due_before and (is_any_lagging or state.probed_at < links.requested_at(peer))
        # The first probe of an overdue peer is often sent just before its pause ends, and then returns promptly. If
        # the pauses recur, the probe of the next check meets the start of one.
        was_overdue, state.is_overdue = state.is_overdue, links.is_overdue(peer, now)
        is_doubted = state.late_checks != 0 or state.is_overdue or was_overdue
        return is_doubted or is_needed or links.heard_at(peer) <= due_before

    def _has_timed_out(self, peer: NodeIndex, state: _Peer, previous: float, seconds: float) -> bool:
        """Return whether ``peer`` has just become hung. This node has run for ``seconds`` since ``previous``."""
        links, now, has_timed_out = self._links, self._checked_at, False
        if links.heard_at(peer) > previous:
            if state.waited_seconds and state.waited_seconds <= _MAX_PAUSE_SECONDS:
                state.pause_seconds, state.paused_at = max(state.pause_seconds, state.waited_seconds), now
            state.waited_seconds = None
        elif state.waited_seconds is not None:
            state.waited_seconds += seconds
            timeout_seconds = HUNG_TIMEOUTS * links.failure_timeout_seconds + links.delays.get(peer, 0.0)
            self.failing |= (state.waited_seconds >= timeout_seconds) << peer
            has_timed_out = state.waited_seconds >= timeout_seconds + state.pause_seconds and not links.is_hung(peer)
        if now >= state.paused_at + _PAUSE_MEMORY_SECONDS:
            state.pause_seconds = 0.0
        return has_timed_out
