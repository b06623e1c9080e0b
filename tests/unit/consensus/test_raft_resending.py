"""Raft retransmission: a stalled follower costs the leader little, and a healthy follower is not delayed."""

from kvbus.consensus.messages import AppendEntries, AppendResponse, Heartbeat, HeartbeatResponse
from kvbus.core.types import NodeIndex
from tests.unit.consensus.stepped_replica import Replica, Sent

VALUES = [bytes(10_000)] * 50


def entries(sent: Sent) -> int:
    """Count the entries that are sent to node 1."""
    return sum(len(each.entries) for peer, each in sent if peer == 1 and isinstance(each, AppendEntries))


def led() -> tuple[Replica, int]:
    replica = Replica()
    term = replica.leader_state()
    for peer in (1, 2):
        replica.hear(peer, AppendResponse(term, 1, True))
    return replica, term


def beat(replica: Replica, term: int, has: int) -> int:
    """Advance 0.1 s with a follower that has entries up to ``has`` and a full disk, and count the entries sent."""
    found = 0
    waiting = replica.wait(0.1)
    while waiting:
        peer, message = waiting.pop(0)
        found += entries([(peer, message)])
        if peer == 2:
            continue
        if isinstance(message, Heartbeat):
            waiting += replica.hear(1, HeartbeatResponse(term, message.round))
        elif isinstance(message, AppendEntries) and message.previous_index > has:
            waiting += replica.hear(1, AppendResponse(term, message.previous_index, False, has, term))
        elif isinstance(message, AppendEntries) and not message.entries:
            waiting += replica.hear(1, AppendResponse(term, message.previous_index, True))
        # Otherwise the follower's disk is full, and it does not respond.
    replica.hear(2, HeartbeatResponse(term, 0))
    return found


def test_stalled_follower_gets_single_entries_with_growing_backoff() -> None:
    replica, term = led()
    replica.propose(*VALUES)
    assert sum(beat(replica, term, 1) for _ in range(300)) < 15


def test_follower_gets_all_entries_as_soon_as_it_makes_progress() -> None:
    replica, term = led()
    replica.propose(*VALUES)
    for _ in range(300):
        beat(replica, term, 1)
    assert entries(replica.hear(1, AppendResponse(term, 2, True))) == len(VALUES) - 1


def test_first_append_after_a_reconnect_is_sent_immediately() -> None:
    replica, term = led()
    replica.propose(*VALUES)
    for _ in range(300):
        beat(replica, term, 1)
    replica.group.reconnected(NodeIndex(1), replica.out)
    assert entries(replica._sent()) == len(VALUES)


def test_lost_entries_are_resent_within_a_few_heartbeats() -> None:
    replica, term = led()
    replica.propose(*VALUES)
    assert sum(beat(replica, term, 1) for _ in range(4)) >= 1


def test_entries_are_not_resent_to_a_slow_follower_on_every_heartbeat() -> None:
    replica, term = led()
    replica.group.reconnected(NodeIndex(1), replica.out)
    replica._sent()
    replica.hear(1, AppendResponse(term, 1, True))
    assert entries(replica.propose(*VALUES)) == len(VALUES)
    assert sum(entries(replica.hear(1, HeartbeatResponse(term, number))) for number in range(5)) == 0
