"""An idle Raft leader sends heartbeats less often."""

import pytest

from kvbus.consensus.messages import AppendResponse, Heartbeat, HeartbeatResponse
from tests.unit.consensus.stepped_replica import Replica


def beat_times(leader: Replica, seconds: float) -> list[float]:
    """Let the followers respond for the given time, and return the times of the heartbeats in seconds from now."""
    begun, times = leader.now, list[float]()
    while leader.now < begun + seconds:
        beats = [(peer, each) for peer, each in leader.wait(0.1) if isinstance(each, Heartbeat)]
        times += [leader.now - begun] if beats else []
        for peer, beat in beats:
            leader.hear(peer, HeartbeatResponse(beat.term, beat.round))
    return times


def test_idle_leader_sends_three_heartbeats_per_timeout_and_updates_at_once() -> None:
    leader = Replica()
    term = leader.leader_state()
    for peer in (1, 2):
        leader.hear(peer, AppendResponse(term, leader.group.log.last_index, True))
    beat_times(leader, 1.0)
    assert 9 <= len(beat_times(leader, 3.0)) <= 11
    leader.propose(b"news")
    leader.commit()
    for peer in (1, 2):
        leader.hear(peer, AppendResponse(term, leader.group.log.last_index, True))
    assert beat_times(leader, 0.3)[0] == pytest.approx(0.1)
