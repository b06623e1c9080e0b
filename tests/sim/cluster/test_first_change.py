"""A cluster's first change needs only a majority once the founders have met."""

from dataclasses import replace

from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.worlds import settled_world


def add_keyspace(world, via="n1", name="orders"):
    replies, client = [], world.open_plain_client(via)
    world.timeline.run(0.5)
    request = {"op": "admin.keyspace", "name": name, "mode": "ap", "deadline_ms": 4000}
    client.ask(request, replies.append, patience=5.0)
    wait_for(world, lambda: replies)
    return replies[0]


def test_machine_with_two_nodes_is_replaced_in_an_unchanged_cluster():
    world = settled_world(6, partitions=4)
    assert world.topology.epoch == 1
    world.skip_directory_wait()
    for name in ("n5", "n6"):
        world.kill(name)
        world.join(name, via="n1")
    wait_for(world, lambda: all(each.is_up and each.node.is_ready() for each in world.processes.values()))


def test_healthy_cluster_registers_all_voters_in_its_first_change():
    world = settled_world(5, partitions=4)
    assert add_keyspace(world)["epoch"] == 2
    assert all(entry.voter for entry in world.topology.state.entries)


def test_restarted_majority_decides_and_the_absent_member_learns_of_it():
    world = settled_world(3, partitions=4)
    for name in world.names:
        world.kill(name)
    world.start("n1")
    world.start("n2")
    world.timeline.run(1)
    assert add_keyspace(world)["ok"]
    world.start("n3")
    wait_for(world, lambda: world.is_agreed() and all(entry.voter for entry in world.topology.state.entries))


def test_upgraded_directories_meet_again():
    world = settled_world(3, partitions=4)
    for name, process in world.processes.items():
        directory = process.directory
        directory._identity_file.save(replace(directory.identity, has_met_founders=False))
        world.kill(name)
        world.start(name)
        world.timeline.run(1)
    world.kill("n3")
    assert add_keyspace(world)["ok"]


def test_founders_that_have_not_met_need_all_members():
    world = World(3, partitions=4)
    world.kill("n3")
    world.timeline.run(3)
    assert "needs all members" in add_keyspace(world)["error"]["message"]


def test_emptied_voter_cannot_decide_the_first_change_a_second_time():
    world = settled_world(3, partitions=4)
    world.kill("n3")
    assert add_keyspace(world)["ok"]
    world.kill("n1")
    world.skip_directory_wait()
    world.roll_back("n2", MemoryDisk())
    world.start("n3")
    world.timeline.run(3)
    assert not add_keyspace(world, via="n3", name="users")["ok"]
