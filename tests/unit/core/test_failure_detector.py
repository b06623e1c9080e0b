"""What a witness's word is worth: it is about one heartbeat, and about no later one."""

from __future__ import annotations

from kvbus.core.membership.failure_detector import FailureDetector, Heartbeat, Verdict
from kvbus.core.types import NodeIndex

ME, ACCUSED, FIRST, SECOND = map(NodeIndex, range(4))
DOWN = Verdict("down", (FIRST, SECOND))


def accused(heartbeat: Heartbeat = (1, 5)) -> FailureDetector:
    """Return a detector to which two nodes have said that they hear no more of a third."""
    detector = FailureDetector(ME)
    detector.begin_round((1, 1), 0)
    for witness in (FIRST, SECOND):
        detector.take(witness, [(1, 1), heartbeat, (1, 9), (1, 9)], 1 << ACCUSED)
    return detector


def test_two_words_about_the_heartbeat_that_is_known_count() -> None:
    assert accused().verdict(ACCUSED) == DOWN


def test_a_higher_heartbeat_ends_both_whoever_tells_of_it() -> None:
    for higher in ((1, 6), (2, 1)):
        detector = accused()
        detector.take(FIRST, [(1, 1), higher, (1, 10), (1, 9)], 0)
        assert detector.verdict(ACCUSED) == Verdict("up", ())


def test_a_word_about_a_heartbeat_that_is_past_does_not_count() -> None:
    detector = accused((1, 6))
    detector.take(FIRST, [(1, 1), (1, 5), (1, 10), (1, 9)], 1 << ACCUSED)
    assert detector.verdict(ACCUSED) == Verdict("suspect", (SECOND,))


def test_a_witness_takes_its_word_back_by_its_next_digest_and_not_by_an_older_one() -> None:
    detector = accused()
    detector.take(FIRST, [(1, 1), (1, 5), (1, 8), (1, 9)], 0)
    assert detector.verdict(ACCUSED) == DOWN
    detector.take(FIRST, [(1, 1), (1, 5), (1, 10), (1, 9)], 0)
    assert detector.verdict(ACCUSED) == Verdict("suspect", (SECOND,))
