"""A node releases its state for a peer or a Raft group when that peer or group disappears."""

from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebalancing import (
    VALUES,
    assert_replicas_have,
    cluster,
    finish,
    leave,
    replicas_of,
    roles,
    wait_for,
    write,
)


def test_a_leader_survives_the_removal_of_the_follower_that_receives_its_snapshot(monkeypatch):
    limit_logs(monkeypatch, 10_000)
    world = cluster("cp", 3)
    leader, _, follower = world.owners("default", b"any")
    world.kill(follower)
    write(world, VALUES)
    world.timeline.run(3)
    world.start(follower)
    wait_for(world, lambda: replicas_of(world, leader).snapshots._outgoing is not None)
    world.kill(follower)
    leave(world, follower, lost=True)
    finish(world)
    assert_replicas_have(world, VALUES)


def test_a_source_closes_its_snapshot_when_the_target_is_removed():
    world = cluster("cp")
    (_, _, source), target = roles(world)
    leave(world, source)
    transfer_source = replicas_of(world, source).rebalancer.source
    wait_for(world, lambda: transfer_source._outgoing is not None)
    world.kill(target)
    leave(world, target, lost=True)
    world.timeline.run(10)
    assert transfer_source._outgoing is None


def test_hints_for_a_removed_node_are_discarded():
    world = cluster("ap")
    (coordinator, _, dead), _ = roles(world)
    world.kill(dead)
    world.timeline.run(3)
    write(world, VALUES, coordinator)
    mode = world.processes[coordinator].node.modes["ap"]
    wait_for(world, lambda: mode.status()["pending_hints"])
    leave(world, dead, lost=True)
    finish(world)
    world.timeline.run(3)
    assert mode.status()["pending_hints"] == 0


def test_target_forgets_a_copied_partition_that_it_will_no_longer_own():
    world = cluster("ap")
    (_, _, source), target = roles(world)
    leave(world, source)
    mode = world.processes[target].node.modes["ap"]
    mode.has_copied = lambda partition: False
    wait_for(world, lambda: mode._rebalancer.copied)
    world.join("n5")
    wait_for(world, lambda: "n5" in world.processes)
    leave(world, target)
    wait_for(world, lambda: world.processes[target].topology.state.entries[world.topology.index[target]].is_leaving)
    assert not mode._rebalancer.copied
