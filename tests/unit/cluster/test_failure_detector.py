"""The failure detector: a suspicion applies to one heartbeat and not to later ones."""

from kvbus.cluster.failure_detector import FailureDetector
from kvbus.core.topology.member import MemberHealth
from kvbus.core.types import NodeIndex
from kvbus.wire.gossip_frames import Heartbeat

ME, ACCUSED, FIRST, SECOND = map(NodeIndex, range(4))
DOWN = MemberHealth("down", (FIRST, SECOND))


def accused(heartbeat: Heartbeat = (1, 5)) -> FailureDetector:
    """Return a detector to which two nodes have reported that they miss a third node's heartbeats."""
    detector = FailureDetector(ME)
    detector.begin_round((1, 1), 0)
    for witness in (FIRST, SECOND):
        detector.merge(witness, [(1, 1), heartbeat, (1, 9), (1, 9)], 1 << ACCUSED)
    return detector


def test_two_suspicions_of_the_current_heartbeat_mark_a_node_down() -> None:
    assert accused().health(ACCUSED) == DOWN


def test_higher_heartbeat_from_any_node_clears_all_suspicions() -> None:
    for higher in ((1, 6), (2, 1)):
        detector = accused()
        detector.merge(FIRST, [(1, 1), higher, (1, 10), (1, 9)], 0)
        assert detector.health(ACCUSED) == MemberHealth("up", ())


def test_suspicion_of_an_old_heartbeat_is_ignored() -> None:
    detector = accused((1, 6))
    detector.merge(FIRST, [(1, 1), (1, 5), (1, 10), (1, 9)], 1 << ACCUSED)
    assert detector.health(ACCUSED) == MemberHealth("suspect", (SECOND,))


def test_only_a_newer_digest_withdraws_a_suspicion() -> None:
    detector = accused()
    detector.merge(FIRST, [(1, 1), (1, 5), (1, 8), (1, 9)], 0)
    assert detector.health(ACCUSED) == DOWN
    detector.merge(FIRST, [(1, 1), (1, 5), (1, 10), (1, 9)], 0)
    assert detector.health(ACCUSED) == MemberHealth("suspect", (SECOND,))
