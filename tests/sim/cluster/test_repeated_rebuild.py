"""A node whose rebuild has finished does not rebuild a second time."""

from copy import deepcopy

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.support.rebuilds import replace_disk, wait_until_ready, write
from tests.sim.support.worlds import settled_world


def rebuilt_during_an_outage(mode):
    """Return a cluster in which a node was rebuilt and restarted while a member without replicas was down."""
    world = settled_world(7, keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=2, raft_groups=1)
    write(world, "default")
    owners = [world.name_of(node) for row in world.topology.owners for node in row]
    rebuilt, absent = owners[0], next(name for name in world.members() if name not in owners)
    world.kill(absent)
    replace_disk(world, rebuilt)
    wait_until_ready(world, rebuilt)
    world.kill(rebuilt)
    world.start(rebuilt)
    wait_until_ready(world, rebuilt)
    return world, rebuilt, absent


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_rebuilt_node_keeps_its_data_when_the_absent_member_returns(mode):
    world, rebuilt, absent = rebuilt_during_an_outage(mode)
    node = world.processes[rebuilt].node
    world.start(absent)
    lacked_data = []
    world.timeline.run(5, until=lambda: lacked_data.append(node.lacks_data()))
    assert world.is_linked()
    assert not any(lacked_data)


def test_backup_of_a_rebuilt_node_is_rebuilt_again():
    world, rebuilt, absent = rebuilt_during_an_outage("ap")
    # Only the absent member is left to notice that the directory has changed.
    for name in world.members():
        world.kill(name)
    disk = deepcopy(world.processes[rebuilt].disk)
    disk.stamped = "restored"
    replace_disk(world, rebuilt, disk)
    world.start(absent)
    world.timeline.run(5)
    assert world.processes[rebuilt].node.lacks_data()


def test_rebuild_that_finishes_on_a_full_disk_is_not_repeated_after_a_crash():
    world = settled_world(3, partitions=2)
    write(world, "default")
    world.timeline.run(2)
    world.kill("n1")
    replace_disk(world, "n2")
    world.timeline.run(5)
    rebuilt = world.processes["n2"]
    assert rebuilt.node.lacks_data()
    rebuilt.disk.capacity_bytes = sum(len(file.data) for file in rebuilt.disk.files.values())
    world.start("n1")
    wait_until_ready(world, "n2")
    # A second rebuild could not finish while n1 is down.
    world.kill("n1")
    world.kill("n2")
    rebuilt.disk.capacity_bytes = None
    world.start("n2")
    wait_until_ready(world, "n2")
