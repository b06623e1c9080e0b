"""A peer that pauses again and again is found slow, wherever its pauses fall between the checks."""

from types import SimpleNamespace

import pytest

from kvbus.core.health.hang_detector import HangDetector
from kvbus.core.health.round_trips import RoundTrips
from kvbus.core.links import Links
from kvbus.core.tick import Effects, Tick

PEER, STEP_MS, START_MS = 1, 50, 2000


class Observer:
    """A node whose peers each have their own data centre. From ``START_MS``, ``PEER`` runs for 100 ms of each second.

    It is also the detector's prober. Every peer answers after 50 ms, or when its pause ends.
    """

    def __init__(self, nodes, phase_ms):
        self.links, self._phase_ms, self._now_ms = Links(0, nodes), phase_ms, 0
        self.unanswered, self.round_trips, self._queries = {}, RoundTrips(lambda peer: peer), []
        members = [SimpleNamespace(name=f"n{each}", dc=str(each)) for each in range(nodes)]
        self.detector = HangDetector(SimpleNamespace(members=members), self.links, self)
        for peer in range(1, nodes):
            self.links.set(peer, True)
        self.detector.step(Tick(0.0, 0).replace(links=[(peer, True) for peer in range(1, nodes)]), Effects())

    def query(self, peer, now, out=None):
        self._queries.append((peer, now))
        self.unanswered[peer] = now
        return True

    def runs(self, peer):
        since_ms = self._now_ms - START_MS - self._phase_ms
        return peer != PEER or since_ms < 0 or since_ms % 1000 >= 900

    def seconds_until_slow(self, traffic):
        """Call ``traffic`` in each step, and return the time from the first pause until the peer is slow."""
        while not self.links.is_slow(PEER) and self._now_ms < 10_000:
            self._now_ms += STEP_MS
            now = self._now_ms / 1000
            for peer, queried_at in [each for each in self._queries if self.runs(each[0])]:
                self._queries.remove((peer, queried_at))
                self.links.record_frame(peer, now)
                self.round_trips.record(peer, now - queried_at)
                if self.unanswered[peer] <= queried_at:
                    del self.unanswered[peer]
            traffic(self, now)
            self.detector.step(Tick(now, 0), Effects())
        return (self._now_ms - START_MS - self._phase_ms) / 1000


def requests(observer, now):
    observer.links.settled(PEER)
    if observer.runs(PEER):
        observer.links.record_frame(PEER, now)
    else:
        observer.links.expect_response(PEER, now)


def heartbeats(observer, now):
    if observer.runs(PEER):
        observer.links.record_frame(PEER, now)
        observer.links.record_heartbeat(PEER, now)


@pytest.mark.parametrize("traffic", [requests, heartbeats])
@pytest.mark.parametrize("nodes", [3, 5, 9])
def test_starved_peer_is_slow_within_five_pauses(nodes, traffic):
    seconds = [Observer(nodes, phase_ms).seconds_until_slow(traffic) for phase_ms in range(0, 2000, 100)]
    assert 2 <= min(seconds) <= max(seconds) < 5


def test_other_clock_queries_do_not_hide_an_unanswered_probe():
    def with_queries(observer, now):
        requests(observer, now)
        if not observer.runs(PEER) and PEER in observer.unanswered:
            observer.query(PEER, now)

    assert 2 <= Observer(3, 0).seconds_until_slow(with_queries) < 3


def test_pause_of_the_observer_does_not_make_its_peer_hung():
    observer = Observer(3, phase_ms=0)
    for now in (0.5, 1.0, 11.0):
        observer.links.own_pauses.poll(now, wake_at=observer.detector.check_at)
        observer.detector.step(Tick(now, 0), Effects())
    assert not observer.links.is_hung(PEER)
    observer.detector.step(Tick(11.5, 0), Effects())
    assert observer.links.is_hung(PEER)


@pytest.mark.parametrize(
    ("is_congested", "is_local", "is_blamed"), [(False, False, True), (True, True, True), (True, False, False)]
)
def test_congested_link_to_another_data_centre_is_not_the_fault_of_a_member(is_congested, is_local, is_blamed):
    late = set()

    def traffic(observer, now):
        requests(observer, now)
        late.add(observer.detector.late)
        if is_congested:
            observer.links.record_congestion(PEER, 0.1, now)

    observer = Observer(3, 0)
    observer.links.dc = str(PEER if is_local else 0)
    assert observer.seconds_until_slow(traffic) < 5
    assert observer.detector.failing == max(late) == is_blamed << PEER
