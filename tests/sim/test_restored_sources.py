"""A data directory is restored from a time when its replica had moved away. The replica has since moved back."""

from copy import deepcopy

import pytest

from tests.sim.rebalancing import VALUES, assert_replicas_have, cluster, finish, leave, roles, wait_for, write


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seed", [1, 2])
def test_restored_node_keeps_the_replica_that_moved_back(mode, seed):
    world = cluster(mode, seed=seed, grows=True)
    (_, _, old), new = roles(world)
    process = world.processes[old]
    world.change_members("admin.weigh", {"name": old, "weight": 0.001})
    wait_for(world, lambda: bool(process.topology.state.moves))
    world.pause(new)
    world.timeline.run(0.1)
    backup = deepcopy(process.disk)
    backup.stamped = "restored"
    world.resume(new)
    finish(world)
    leave(world, new)
    finish(world)
    assert old in roles(world)[0]
    later = {b"later": b"value"}
    write(world, later)
    world.kill(old)
    process.disk = backup.kill()
    world.start(old)
    world.timeline.run(10)
    write(world, {b"last": b"value"})
    assert_replicas_have(world, VALUES | later | {b"last": b"value"})
