"""Old import paths that plug-ins may use keep working."""

from __future__ import annotations

from kvbus.core import commit_waiters, durably, keyspace, ring
from kvbus.core.change_log import ChangeLog
from kvbus.core.links import Links
from kvbus.core.placement import ring as placement_ring
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Member, Topology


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


def test_handshake_fields_and_methods_that_were_renamed_work_under_their_old_names():
    tick = Tick(0.0, 0)
    tick.fencing_reasons, tick.offered_document, tick.inbound_peers = ["reason"], b"document", []
    assert (tick.fences, tick.offer, tick.reached_by) == (["reason"], b"document", [])
    assert (Links.heard, Links.fenced, Links.left) == (Links.record_frame, Links.record_rejection, Links.record_removal)
    assert (ChangeLog.switch, ChangeLog.lose) == (ChangeLog.set_recording, ChangeLog.invalidate)
    assert keyspace.Keyspace.with_copies is keyspace.Keyspace.with_replicas


def test_topology_attributes_that_were_renamed_work_under_their_old_names():
    topology = Topology.first(members=[Member(name="n1", client="", peer="", gossip="")], partitions=4, replicas=1)
    assert (topology.living, topology.state.living()) == (0b1, [0])
    assert Topology.renew is Topology.update
