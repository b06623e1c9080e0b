"""Old import paths that plug-ins may use keep working."""

from __future__ import annotations

from kvbus.core import commit_waiters, durably, keyspace, ring
from kvbus.core.placement import ring as placement_ring


def test_modules_that_were_renamed_are_found_under_their_old_names() -> None:
    assert durably.Durably is commit_waiters.CommitWaiters
    assert keyspace.BEHIND_ALL == keyspace.AFTER_ALL
    assert {name: getattr(ring, name) for name in ring.__all__} == {
        name: getattr(placement_ring, name) for name in ring.__all__
    }
