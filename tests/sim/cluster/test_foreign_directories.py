"""A node whose data directory belongs to another cluster serves nothing, and does not stop the members."""

from copy import deepcopy

import pytest

from kvbus.sim.disk import MemoryDisk
from tests.sim.support.membership import end_moves
from tests.sim.support.node_requests import ask, order
from tests.sim.support.restarts import restart
from tests.sim.support.worlds import founding_disk, settled_world


def cluster(nodes, seed, is_changed=False):
    world = settled_world(nodes, seed=seed, partitions=8)
    if is_changed:
        order(world, "n1", "weigh", name="n1", weight=1.001)
        end_moves(world)
    return world


def misplace(world, other, *names):
    for name in names:
        other.kill(name)
        restart(world, name, deepcopy(other.processes[name].disk))


def assert_closed(world, *names):
    for name, process in world.processes.items():
        reply = ask(world, name, "put", key=b"k", value=b"v")
        assert reply["ok"] == process.node.is_ready() == (name not in names), name
        if name in names:
            assert "this node's data directory" in process.node.unready_reasons()["not_accepted"]


@pytest.mark.parametrize("is_changed", [False, True])
def test_directory_of_another_cluster_is_not_served_until_it_is_emptied(is_changed):
    world = cluster(3, 0, is_changed)
    misplace(world, cluster(3, 1, is_changed), "n3")
    assert_closed(world, "n3")
    restart(world, "n1")
    assert_closed(world, "n3")
    restart(world, "n3", MemoryDisk(), run_seconds=20)
    assert_closed(world)


def test_two_misplaced_nodes_do_not_vouch_for_each_other():
    world = cluster(5, 0)
    misplace(world, cluster(5, 1), "n4", "n5")
    assert_closed(world, "n4", "n5")


def test_one_misplaced_node_does_not_stop_the_only_other_member():
    world = cluster(2, 0)
    misplace(world, cluster(2, 1), "n2")
    assert_closed(world, "n2")


def test_running_node_stops_serving_while_another_cluster_has_its_peers_addresses():
    world = cluster(3, 0)
    own = world.processes["n1"].disk
    misplace(world, cluster(3, 1), "n1", "n2")
    assert_closed(world, "n3")
    restart(world, "n1", own)
    assert_closed(world, "n2")


def test_emptied_sole_founder_refuses_clients_while_the_members_of_its_cluster_reach_it():
    world = cluster(1, 0)
    world.join("n2")
    world.timeline.run(3)
    end_moves(world)
    # A simulated process keeps its connections, but the emptied founder knows no address to dial.
    world.network.disconnect(world.processes["n1"].peers.pop(1))
    restart(world, "n1", founding_disk(), run_seconds=30)
    reason = world.processes["n1"].node.unready_reasons()["not_accepted"]
    assert all(words in reason for words in ("n2 knows n1", "[cluster] join", "stop n2"))
    assert not ask(world, "n1", "put", key=b"k", value=b"v")["ok"]
    world.kill("n2")
    world.timeline.run(7)
    assert not world.processes["n1"].node.is_ready()
    world.timeline.run(4)
    assert ask(world, "n1", "put", key=b"k", value=b"v")["ok"]
