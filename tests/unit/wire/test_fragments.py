"""Fragments are reassembled exactly, and their delays reveal a congested link."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.links import Links
from kvbus.errors import PeerProtocolError
from kvbus.wire.fragments import FRAGMENT_BYTES, Reassembly, split
from kvbus.wire.peer_fragments import FRAGMENT, FragmentSize, IncomingFragments, decode_congestion, fragments_of

MESSAGE = bytes(range(256)) * 300


@given(st.lists(st.integers(0, len(MESSAGE)), min_size=1, max_size=4))
def test_frames_survive_fragmentation(sizes):
    frames, incoming = [MESSAGE[:size] for size in sizes], IncomingFragments()
    assert [frame for each in fragments_of(frames, 5.0) for frame in incoming.add(each, 0.0)] == frames


def test_abandoned_message_does_not_corrupt_the_next_one():
    reassembly = Reassembly(1 << 20)
    assert reassembly.add(next(split(MESSAGE))) is None
    assert reassembly.add(next(split(b"next"))) == b"next"


def test_oversized_message_is_truncated_but_stays_above_the_limit():
    *_, message = map(Reassembly(FRAGMENT_BYTES).add, split(MESSAGE))
    assert message == MESSAGE[: 2 * FRAGMENT_BYTES]


@pytest.mark.parametrize(
    "fragment",
    [FRAGMENT, FRAGMENT + bytes(16), FRAGMENT + bytes(17), list(fragments_of([MESSAGE], 0))[1], *split(b"x", bytes(9))],
    ids=["short", "empty", "beyond the end", "gap", "no column"],
)
def test_malformed_fragment_is_refused(fragment):
    with pytest.raises(PeerProtocolError):
        IncomingFragments().add(fragment, 0.0)


def test_queueing_is_reported_but_a_clock_offset_or_pause_is_not():
    incoming, reports = IncomingFragments(), []
    for sent_at, received_at in ((0, 500), (0, 502), (0, 502.5), (0, 504), (0, 504.01), (5, 507)):
        incoming.add(next(fragments_of([b"frame"], sent_at)), received_at)
        reports.append((report := incoming.congestion_report()) and round(decode_congestion(report), 1))
    assert reports == [None, None, 0.5, 2.0, None, None]


def test_congested_peer_is_responsive_until_the_reports_stop():
    links = Links(0, 2)
    links.set(1, True)
    links.sent(1, 0.0)
    links.expect_durable(1, 0.0)
    for now in (0.4, 1.2, 2.0):
        links.poll(now)
        assert links.responsive(now) == 0b11
        links.record_congestion(1, now, now)
    assert links.delays == {1: 4.0}
    links.poll(3.0)
    assert (links.responsive(3.0), links.delays) == (0b01, {})


def test_fragments_are_large_only_while_a_link_is_fast_and_not_congested():
    size = FragmentSize()

    def after_a_second(second, sent_bytes):
        size.choose(sent_bytes, second + 0.5)
        return size.choose(0, second + 1)

    small = size.choose(0, 0)
    assert after_a_second(0, 1 << 20) == small == FRAGMENT_BYTES
    assert after_a_second(1, 8 << 20) > small
    size.record_congestion()
    assert size.choose(0, 2.1) == after_a_second(2, 8 << 20) == small
    assert after_a_second(3, 8 << 20) > small
    size.choose(8 << 20, 4.5)
    assert size.choose(0, 60) == small
