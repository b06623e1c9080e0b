"""Owners that are emptied while replicas move leave a cluster that recovers, and that repeats no revision."""

from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.losses import Outcome
from kvbus.errors import NoQuorum
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.rollback_matrix import await_ready
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


KEYS = [b"key/%d" % number for number in range(40)]


@pytest.mark.parametrize("ending", ["return", "accept"])
@pytest.mark.parametrize("seed", range(8))
def test_cluster_recovers_from_a_loss_during_a_rebalance(seed, ending):
    rng = Random(seed)
    keyspaces = {"default": Keyspace(name="default", mode="cp"), "carts": Keyspace(name="carts")}
    world = settled_world(5, seed=seed, partitions=4, raft_groups=4, keyspaces=keyspaces)
    await_ready(world)
    owners = sorted(world.owners("default", KEYS[0]))
    survivor = rng.choice(sorted({*world.names} - {*owners}))
    before = {key: [world.client(survivor).put(key, b"kept").rev for _ in range(3)][-1] for key in KEYS}
    world.timeline.run(2)
    if seed % 2:
        world.join("n6")
    else:
        world.change_members("admin.leave", {"name": rng.choice(owners)}, via=survivor)
    world.timeline.run(rng.uniform(0.1, 3))
    emptied = [name for name in rng.sample(owners, 3) if name in world.members()]
    for name in emptied:
        world.kill(name)
    volumes = {name: world.take_image(name) for name in emptied}
    world.skip_directory_wait()
    for name in emptied:
        world.roll_back(name, MemoryDisk())
    world.timeline.run(20)

    def losses():
        return world.processes[survivor].node.topology.state.losses

    replies = world.client(survivor).get_many(KEYS, raise_on_error=False)
    assert {each.value for each in replies if not isinstance(each, NoQuorum)} <= {b"kept"}
    assert any(isinstance(each, NoQuorum) for each in replies) == bool(losses().groups_with(Outcome.LOST))
    for name in emptied if ending == "return" else ():
        if name in world.members():
            world.skip_directory_wait()
            world.roll_back(name, volumes[name])
            world.timeline.run(10)
    world.change_members("admin.accept_loss", {}, via=survivor)
    world.timeline.poll(120, lambda: not (world.is_rebalancing() or losses().groups_with(Outcome.LOST)))
    world.timeline.run(5)
    assert not world.is_rebalancing()
    assert [name for name in world.members() if not world.processes[name].node.is_ready()] == []
    client = world.client(survivor)
    if ending == "return":
        assert [each.value for each in client.get_many(KEYS)] == [b"kept"] * len(KEYS)
    assert all(client.put(key, b"new").rev > before[key] for key in KEYS)
