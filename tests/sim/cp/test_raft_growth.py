"""A Raft group gains a member only when it keeps a quorum."""

import pytest

from tests.sim.support.rebalancing import VALUES, assert_replicas_have, cluster, finish, wait_for, write


@pytest.mark.parametrize(("nodes", "waits"), [(3, True), (4, False)])
def test_a_group_with_a_member_down_keeps_taking_writes_when_a_node_joins(nodes, waits):
    world = cluster("cp", nodes, replicas=5, grows=True)
    # The first topology change needs all members.
    world.change_members("admin.weigh", {"name": "n1", "weight": 1.001})
    wait_for(world, lambda: not world.pending_admin_commands)
    world.kill("n3")
    world.join("n9")
    world.timeline.run(15)
    write(world, {b"new": b"1"}, "n1")
    assert "n9" in world.members()
    assert world.is_rebalancing() == waits
    world.start("n3")
    finish(world)
    assert_replicas_have(world, VALUES | {b"new": b"1"})
