"""Link states (down, up and silent), the order of candidate replicas, and the delay before a hedged read."""

import pytest

from kvbus.core.links import Links
from kvbus.core.quorum import ReplicaSet
from kvbus.core.types import NodeIndex

ME, A, B = NodeIndex(0), NodeIndex(1), NodeIndex(2)
MIB = 1 << 20
ALL = ReplicaSet((ME, A, B), 0b111, {"dc1": 0b111})
PEERS = ReplicaSet((A, B), 0b110, {"dc1": 0b110})


@pytest.fixture
def links() -> Links:
    links = Links(ME, 3)
    links.set(A, True)
    links.set(B, True)
    return links


def test_only_the_local_node_is_reachable_at_start() -> None:
    links = Links(ME, 3)
    assert (links.reachable(), links.responsive(0.0)) == (0b001, 0b001)
    assert links.states(0.0) == {ME: "up", A: "down", B: "down"}


def test_a_lost_link_is_down_and_counted_once(links: Links) -> None:
    links.set(B, False)
    links.set(B, False)
    assert (links.reachable(), links.lost_total) == (0b011, 1)
    assert links.states(0.0)[B] == "down"


def test_peer_with_an_overdue_response_is_silent_until_it_responds(links: Links) -> None:
    links.sent(A, 1.0)
    assert links.responsive(1.49) == 0b111
    assert links.responsive(1.5) == 0b101
    assert links.states(1.51)[A] == "silent"
    links.record_frame(A, 2.0)
    assert links.responsive(2.1) == 0b111
    assert links.responsive(2.51) == 0b101


def test_peer_without_pending_requests_is_never_silent(links: Links) -> None:
    links.sent(A, 1.0)
    links.sent(A, 1.1)
    links.record_frame(A, 1.2)
    links.settled(A)
    assert links.responsive(1.71) == 0b101
    links.settled(A)
    assert links.responsive(99.0) == 0b111
    links.settled(A)
    assert links.responsive(99.0) == 0b111


def test_peer_stays_silent_after_its_requests_are_abandoned(links: Links) -> None:
    links.sent(A, 1.0)
    links.cancel_request(A)
    assert links.responsive(9.0) == 0b101
    links.record_frame(A, 9.0)
    assert links.responsive(99.0) == 0b111


def test_reconnect_clears_the_silent_state(links: Links) -> None:
    links.sent(A, 1.0)
    links.set(A, True)
    assert links.responsive(9.0) == 0b111


def test_candidates_are_the_local_node_then_peers_round_robin(links: Links) -> None:
    assert [links.candidates(ALL, turn, 0.0) for turn in range(3)] == [[A, B, ME], [B, A, ME], [A, B, ME]]
    assert [links.candidates(PEERS, turn, 0.0)[-1] for turn in range(4)] == [B, A, B, A]


def test_silent_candidates_come_last_and_down_ones_are_omitted(links: Links) -> None:
    links.sent(A, 0.0)
    assert [links.candidates(PEERS, turn, 9.0)[-1] for turn in range(4)] == [B] * 4
    links.set(B, False)
    assert links.candidates(ALL, 0, 9.0) == [A, ME]


def test_hedging_waits_for_the_99th_percentile_within_its_bounds(links: Links) -> None:
    assert links.hedge_after(A) == 0.05
    for _ in range(32):
        links.observe(A, 0.0001)
    assert links.hedge_after(A) == 0.005
    for number in range(128):
        links.observe(A, 0.01 + 0.001 * (number >= 126))
    assert links.hedge_after(A) == 0.011
    assert links.hedge_after(B) == 0.05


def test_lagging_peer_gets_no_writes_until_half_its_backlog_is_acknowledged() -> None:
    links = Links(ME, 3, waiting_bytes=4 * MIB)
    links.set(A, True)
    for batch in range(1, 5):
        links.sent(A, 0.0, MIB, batch)
    assert links.writable() == 0b011
    links.sent(A, 0.0, MIB, 5)
    assert (links.writable(), links.reachable()) == (0b001, 0b011)
    links.record_frame(A, 1.0)
    links.record_write_ack(A, 2)
    assert links.writable() == 0b001
    links.record_write_ack(A, 3)
    assert links.writable() == 0b011


def test_reconnect_clears_the_write_backlog() -> None:
    links = Links(ME, 3, waiting_bytes=100)
    links.set(A, True)
    links.sent(A, 0.0, 101, 7)
    assert links.writable() == 0b001
    links.set(A, False)
    links.set(A, True)
    assert links.writable() == 0b011


def test_small_writes_are_forgotten_as_they_are_acknowledged() -> None:
    links = Links(ME, 3, waiting_bytes=100)
    links.set(A, True)
    for batch in range(1, 1000):
        links.sent(A, 0.0, 60, batch)
        links.record_write_ack(A, batch)
        assert links.writable() == 0b011


def test_a_node_waits_for_its_own_disk_no_longer_than_for_the_quickest_peer(links: Links) -> None:
    assert links.hedge_after(ME) == 0.005
    assert links.hedge_after(A) == 0.05


def test_each_silence_is_reported_once_and_on_time(links: Links) -> None:
    links.sent(A, 1.0)
    links.sent(B, 1.2)
    assert [links.poll(now) for now in (1.4, 1.5, 1.6, 1.7, 9.0)] == [False, True, False, True, False]
    links.record_frame(A, 9.0)
    assert links.next_silence == 9.5


def test_a_peer_stays_silent_after_its_silence_was_reported(links: Links) -> None:
    links.sent(A, 1.0)
    links.expect_durable(B, 1.2)
    masks = []
    for now in (1.4, 1.5, 1.6, 1.7, 9.0):
        before = links.responsive(now), links.readable(now)
        links.poll(now)
        assert (links.responsive(now), links.readable(now)) == before
        masks.append(before)
    assert masks == [(0b111, 0b111), (0b101, 0b101), (0b101, 0b101), (0b001, 0b101), (0b001, 0b101)]
    links.settled(A)
    links.record_write_ack(B, 1)
    assert links.responsive(9.0) == 0b111


def test_a_response_that_was_due_during_an_own_pause_gets_a_moment_more(links: Links) -> None:
    links.own_pauses.poll(0.0, None)
    links.expect_response(A, 0.0)
    links.own_pauses.poll(3.0, wake_at=links.next_silence)
    links.poll(3.0)
    assert links.responsive(3.0) == 0b111
    links.poll(3.1)
    assert links.responsive(3.1) == 0b101
