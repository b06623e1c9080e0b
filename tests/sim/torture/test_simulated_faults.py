"""The simulator's hangs, stalled disks, firewalls and bandwidth limits behave like the real faults."""

import pytest

from kvbus.errors import RequestTimeout
from kvbus.sim.world import World

pytestmark = pytest.mark.tier("nightly")


@pytest.fixture
def world():
    world = World(3, seed=1)
    world.settle()
    return world


def is_connected(world, sender, receiver):
    return world.processes[sender].peers[world.processes[receiver].index].is_up


def test_hung_node_keeps_its_connections_but_accepts_no_new_peer(world):
    client = world.client("n3")
    client.put("a", b"1")
    world.hang("n3")
    world.kill("n2")
    world.start("n2")
    with pytest.raises(RequestTimeout):
        client.get("a")
    assert is_connected(world, "n1", "n3")
    assert not is_connected(world, "n2", "n3")
    world.resume("n3")
    world.settle()
    assert world.is_linked()


def test_stalled_disk_blocks_a_node_only_when_its_event_loop_waits_for_it(world):
    world.change_members("admin.keyspace", {"name": "first"})
    world.timeline.run(5.0)
    world.stall_disk("n3")
    world.client("n3").put("a", b"1")
    assert not world.processes["n3"].is_hung
    world.change_members("admin.keyspace", {"name": "second"}, via="n1")
    world.timeline.run(8.0)
    assert world.processes["n3"].is_hung
    assert not world.is_agreed()
    world.unstall_disk("n3")
    world.timeline.run(5.0)
    assert world.is_agreed()
    assert world.client("n3").get("a").value == b"1"


def test_firewall_spares_the_opposite_connection(world):
    world.firewall([("n1", "n2")])
    world.timeline.run(5.0)
    assert not is_connected(world, "n1", "n2")
    assert is_connected(world, "n2", "n1")
    world.heal()
    world.settle()
    assert world.is_linked()


def test_messages_queue_behind_a_bandwidth_limit_until_it_is_removed(world):
    world.limit_bandwidth([("n1", "n2")], 100_000)
    started_at, arrivals = world.timeline.now, []
    for _ in range(4):
        connection = world.processes["n1"].peers[1]
        world.network.send_sized(connection, 50_000, lambda: arrivals.append(world.timeline.now - started_at))
    world.timeline.run(1.2)
    world.heal()
    world.timeline.run(1.0)
    assert arrivals == pytest.approx([0.5, 1.0, 1.5, 1.5], abs=0.01)
