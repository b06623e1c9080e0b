"""A restored cluster recovers although a witness has the newest image, and the witness keeps every usable entry."""

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.errors import NoQuorum
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.rollback_matrix import await_ready
from tests.sim.support.worlds import settled_world

SMALL = "east=1,west=1,north=witness"
TRIMMED_WRITES = 300
"""The replicas trim their logs at least once during this many writes."""


def cluster(layout):
    sites = Sites.read(layout)
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=sum(sites.replicas.values()))}
    world = settled_world(len(sites.dcs), sites=sites, keyspaces=keyspaces, partitions=1, raft_groups=1)
    await_ready(world)
    return world, [name for name in world.names if name not in sites.witnesses]


def write(world, key, count=1):
    with world.client("n1") as client:
        for number in range(count):
            client.put(key, b"%d" % number)
    world.timeline.run(1)


def stop_with_older_owners(world, owners):
    """Stop all nodes. The owners' images then lack entries that the witnesses have trimmed."""
    write(world, b"kept")
    images = {name: world.take_image(name) for name in owners}
    write(world, b"undone", TRIMMED_WRITES)
    for name in world.names:
        world.kill(name)
    for name, image in images.items():
        world.processes[name].disk = image


def adopt_and_start(world, names):
    for name in names:
        world.adopt(name, "monday")
        world.start(name)


def start_empty(world, name):
    world.skip_directory_wait()
    world.roll_back(name, MemoryDisk())


def discarding_nodes(world):
    return {name for _, name, event, _ in world.trace.events if event == "witness_log_discarded"}


def check_restored(world):
    await_ready(world)
    with world.client("n1") as client:
        assert [reply.values for reply in client.get_many([b"kept", b"undone"])] == [[b"0"], []]
        client.put(b"new", b"")


@pytest.mark.parametrize("layout", [SMALL, "east=2,west=2,north=witness", "east=3,north=witness,south=witness"])
def test_adopted_cluster_continues_from_the_owners_images(layout):
    world, owners = cluster(layout)
    stop_with_older_owners(world, owners)
    adopt_and_start(world, world.names)
    check_restored(world)
    assert discarding_nodes(world) == {*world.names} - {*owners}


def test_adopted_cluster_continues_if_an_owner_has_no_image():
    world, owners = cluster(SMALL)
    stop_with_older_owners(world, owners)
    adopt_and_start(world, ["n1", "n3"])
    start_empty(world, "n2")
    check_restored(world)


def check_refused(world):
    world.timeline.run(15)
    with pytest.raises(NoQuorum):
        world.client("n3").get(b"kept")
    assert not discarding_nodes(world)


def test_witness_keeps_its_log_if_all_owners_are_rolled_back_without_adoption():
    world, owners = cluster(SMALL)
    stop_with_older_owners(world, owners)
    for name in reversed(world.names):
        world.start(name)
    check_refused(world)


def test_witness_keeps_its_log_if_all_owners_are_emptied():
    world, owners = cluster(SMALL)
    write(world, b"kept", TRIMMED_WRITES)
    for name in owners:
        start_empty(world, name)
    check_refused(world)


def test_adopted_witness_supplies_the_writes_of_an_owner_without_an_image():
    world, _ = cluster(SMALL)
    world.kill("n2")
    world.timeline.run(5)
    write(world, b"missed", TRIMMED_WRITES)
    world.kill("n1")
    world.kill("n3")
    adopt_and_start(world, ["n2", "n3"])
    start_empty(world, "n1")
    await_ready(world)
    assert world.client("n2").get(b"missed").values == [b"%d" % (TRIMMED_WRITES - 1)]
    assert not discarding_nodes(world)


def test_witness_keeps_its_log_while_an_owner_may_have_the_entries():
    world, _ = cluster(SMALL)
    image = world.take_image("n2")
    write(world, b"missed", TRIMMED_WRITES)
    world.kill("n1")
    world.roll_back("n2", image)
    world.timeline.run(15)
    with pytest.raises(NoQuorum):
        world.client("n3").get(b"missed")
    world.start("n1")
    await_ready(world)
    assert world.client("n2").get(b"missed").values == [b"%d" % (TRIMMED_WRITES - 1)]
    assert not discarding_nodes(world)
