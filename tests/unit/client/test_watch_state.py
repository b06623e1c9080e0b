"""A watch remembers what it has delivered, so that it never delivers an older state."""

from kvbus.client.api.options import default_params
from kvbus.client.api.watch import WatchState
from kvbus.client.replies import plain_outcome


def test_value_does_not_follow_its_deletion_although_the_watch_had_missed_the_value():
    state = WatchState(default_params("default", 1000), b"", 1, lambda one, other: one < other)
    deletion = plain_outcome([], b"2")
    state.record_if_missed(b"key", deletion)
    state.record(b"key", deletion, delivers=True)
    assert not state.record(b"key", plain_outcome([b"old"], b"1"), delivers=True)
    assert [list(change.values) for change in state.pending] == [[]]
