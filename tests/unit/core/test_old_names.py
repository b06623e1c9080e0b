"""Old import paths that plug-ins may use keep working."""

from __future__ import annotations

from kvbus.core import commit_waiters, durably, keyspace, ring
from kvbus.core.links import Links
from kvbus.core.placement import ring as placement_ring
from kvbus.core.tick import Effects, Tick


def test_modules_that_were_renamed_are_found_under_their_old_names() -> None:
    assert durably.Durably is commit_waiters.CommitWaiters
    assert keyspace.BEHIND_ALL == keyspace.AFTER_ALL
    assert {name: getattr(ring, name) for name in ring.__all__} == {
        name: getattr(placement_ring, name) for name in ring.__all__
    }


def test_attributes_that_were_renamed_work_under_their_old_names():
    tick, out = Tick(0.0, 0), Effects()
    tick.is_filling = out.is_renewed = True
    tick.topology_changed = out.rebuild_finished = True
    assert (tick.is_rebuilding, tick.is_renewed, out.topology_changed, out.filled) == (True, True, True, True)
    assert (Links.forgiven, Links.took, Links.look_ahead) == (Links.cancel_request, Links.record_write_ack, Links.poll)
