"""Former names in the test tools keep working."""

from __future__ import annotations

from kvbus.sim.world import World
from kvbus.testing import recorder
from kvbus.testing.harness import cluster


def test_renamed_classes_are_found_under_their_old_names() -> None:
    assert cluster.Trouble is cluster.Fault
    assert (recorder.Asked, recorder.Told) == (recorder.RequestFields, recorder.ReplyFields)


def test_renamed_members_of_a_simulated_cluster_are_found_under_their_old_names() -> None:
    world = World(1)
    world.pending_admin_commands, world.topology_changed_at = 2, 3.0
    assert (world.open_orders, world.renewed_at) == (2, 3.0)
    assert (world.tell, world.is_moving) == (world.log_event, world.is_rebalancing)
    trace, process = world.trace, world.processes["n1"]
    assert (trace.tell, trace.story) == (trace.log_event, trace.events)
    assert (process.fall_in_commit, process.outlive_commits) == (process.crash_in_commit, process.cancel_crash)
    assert process.tidy == process.run_maintenance
