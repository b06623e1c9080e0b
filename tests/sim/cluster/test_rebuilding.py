"""An emptied or restored node is ready only when it has the current topology and has rebuilt every keyspace in it."""

import pytest

from kvbus.cluster.paxos import DOCUMENT
from kvbus.core.keyspace import Keyspace
from kvbus.sim.network import BadLine
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.rebalancing import Rebalancer
from tests.sim.support.membership import end_moves
from tests.sim.support.node_requests import ask
from tests.sim.support.rebuilds import KEYS, cluster, is_ready, replace_disk, wait_until_ready, write
from tests.sim.support.restarts import restart_with_backup

MODE_PAIRS = [("cp", "ap"), ("ap", "cp"), ("ap", "ap"), ("cp", "cp")]


def add_keyspace(world, mode, name="added", near="n1"):
    assert ask(world, near, "admin.keyspace", name=name, mode=mode)["ok"]
    world.timeline.run(4)


def backup(world, name):
    """Return a copy of a node's disk. The node restarts afterwards, so its peers know that the copy is outdated."""
    disk = restart_with_backup(world, name, "restored")
    world.settle()
    return disk


def stored(world, name, keyspace="added"):
    """Return the number of records of a keyspace that a node stores."""
    process = world.processes[name]
    heads = map(Keyspace(name=keyspace).engine_head, range(8))
    return sum(1 for head in heads for _ in process.engine.scan(head, head + b"\xff"))


def slow_down(world, name):
    world.rule([(other, name) for other in world.names if other != name], BadLine(delay=0.1))


@pytest.mark.parametrize(("first", "added"), MODE_PAIRS)
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_keyspace_added_by_command_survives_the_replacement_of_every_disk(first, added, is_restored):
    world = cluster(first)
    backups = {name: backup(world, name) for name in world.names if is_restored}
    add_keyspace(world, added)
    write(world)
    for name in world.names:
        slow_down(world, name)
        replace_disk(world, name, backups.get(name))
        wait_until_ready(world, name)
        world.heal()
    with world.client("n1", keyspace="added") as client:
        assert [key for key in KEYS if client.get(key).value != b"v"] == []


def miss_the_keyspace(world, added):
    """Add and write a keyspace while n2 is isolated. Then empty n1 and let it reach only n2."""
    add_keyspace(world, "ap" if "ap" in world.processes["n1"].node.modes else "cp", "earlier")
    world.partition("n2 | n1,n3")
    add_keyspace(world, added)
    write(world)
    world.kill("n1")
    world.heal()
    world.partition("n3 | n1,n2")
    replace_disk(world, "n1")
    world.timeline.run(10)


@pytest.mark.parametrize("first", ["ap", "cp"])
@pytest.mark.parametrize("crashes", [False, True])
def test_a_node_that_first_meets_an_outdated_peer_rebuilds_the_keyspace_that_it_learns_of_later(first, crashes):
    world = cluster(first)
    miss_the_keyspace(world, "ap")
    assert not is_ready(world, "n1")
    if crashes:
        world.lose_power("n1")
        world.start("n1")
    world.heal()
    slow_down(world, "n1")
    wait_until_ready(world, "n1")
    assert stored(world, "n1") == len(KEYS)


def test_an_added_keyspace_reports_no_key_as_absent_while_it_is_rebuilt():
    world = cluster("cp")
    add_keyspace(world, "ap")
    write(world)
    slow_down(world, "n1")
    replace_disk(world, "n1")
    world.timeline.run(10, until=lambda: "ap" in world.processes["n1"].node.modes)
    client, replies = world.open_plain_client("n1"), []
    world.timeline.run(0.3)
    client.ask({"op": "mget", "ks": "added", "keys": KEYS, "r": 1}, replies.append, patience=5)
    world.timeline.run(5, until=lambda: bool(replies))
    assert replies[0]["values"] == [[b"v"]] * len(KEYS)


def test_a_crash_after_one_mode_has_been_rebuilt_does_not_end_the_rebuild_of_the_other(monkeypatch):
    world = cluster("cp")
    add_keyspace(world, "ap")
    write(world)
    with monkeypatch.context() as patch:
        patch.setattr(AntiEntropy, "exchange", lambda *_, **__: None)
        replace_disk(world, "n1")
        world.timeline.run(10)
        assert (world.processes["n1"].node.stats()["cp_learners"], stored(world, "n1")) == (0, 0)
        world.lose_power("n1")
    world.start("n1")
    wait_until_ready(world, "n1")
    assert stored(world, "n1") == len(KEYS)


def test_a_keyspace_added_after_a_rebuild_is_not_rebuilt():
    world = cluster("cp", nodes=5)
    add_keyspace(world, "cp", "earlier")
    replace_disk(world, "n1")
    world.timeline.run(5, until=lambda: world.processes["n1"].assembly.handshake.is_rebuilding)
    world.kill("n1")
    world.start("n1")
    wait_until_ready(world, "n1")
    world.kill("n5")
    add_keyspace(world, "ap")
    assert is_ready(world, "n1")


def test_a_node_restored_to_a_time_when_it_owned_nothing_rebuilds_the_partitions_that_it_owns_now():
    world = cluster("ap")
    write(world, "default")
    world.join("n4")
    world.timeline.run(30, until=lambda: "n4" in world.processes and world.processes["n4"].is_up)
    world.timeline.run(5, until=lambda: world.processes["n4"].assembly.handshake.joined)
    disk = backup(world, "n4")
    end_moves(world)
    world.timeline.run(5)
    count = stored(world, "n4", "default")
    slow_down(world, "n4")
    world.kill("n4")
    world.processes["n4"]._join = None
    replace_disk(world, "n4", disk)
    wait_until_ready(world, "n4")
    assert stored(world, "n4", "default") == count > 0


def test_a_rebuild_waits_for_writes_that_a_rebalancing_source_has_not_handed_over(monkeypatch):
    world = cluster("ap", nodes=4)
    with monkeypatch.context() as patch:
        patch.setattr(Rebalancer, "_finish_takeover_if_drained", lambda *_: None)
        assert ask(world, "n1", "admin.leave", name="n4")["ok"]
        world.timeline.run(30, until=lambda: bool(world.topology.state.moves))
        partition, move = next(iter(world.topology.state.moves.items()))
        name = world.name_of(next(each for each in world.topology.owners[partition] if each != move.target))
        replace_disk(world, name)
        world.timeline.run(15)
        assert not is_ready(world, name)
    for other in world.names:
        world.kill(other)
        world.start(other)
    wait_until_ready(world, name)


def test_a_node_is_not_ready_while_a_peer_has_a_newer_topology(monkeypatch):
    world = cluster("ap")
    add_keyspace(world, "ap", "earlier")
    world.kill("n3")
    add_keyspace(world, "ap")
    process = world.processes["n3"]
    take = process.receive_frames
    with monkeypatch.context() as patch:
        patch.setattr(
            process, "receive_frames", lambda peer, frames: take(peer, [f for f in frames if f[0] != DOCUMENT])
        )
        world.start("n3")
        world.timeline.run(5)
        assert not is_ready(world, "n3")
    wait_until_ready(world, "n3")
    assert "added" in process.node.keyspaces


def test_a_restored_node_is_not_ready_until_a_peer_has_accepted_it():
    world = cluster("ap")
    disk = backup(world, "n1")
    write(world, "default")
    world.partition("n1 | n2,n3")
    replace_disk(world, "n1", disk)
    world.timeline.run(10)
    assert not is_ready(world, "n1")
    world.heal()
    wait_until_ready(world, "n1")
    assert stored(world, "n1", "default") == len(KEYS)


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_the_restored_node_of_a_one_node_cluster_is_ready(mode):
    world = cluster(mode, nodes=1)
    replace_disk(world, "n1", backup(world, "n1"))
    wait_until_ready(world, "n1")


def test_a_cp_node_is_rebuilt_and_ready_while_a_minority_is_down():
    world = cluster("cp", nodes=5, replicas=5)
    write(world, "default")
    world.kill("n5")
    replace_disk(world, "n1")
    wait_until_ready(world, "n1")


def hold_takeover():
    """Return a cluster, and the source and the target of a CP move. Neither can reach the other for the takeover."""
    world = cluster("cp", nodes=5)
    write(world, "default")
    assert ask(world, "n1", "admin.weigh", name="n1", weight=0.1)["ok"]
    world.timeline.run(60, until=lambda: all(each.topology.state.moves for each in world.processes.values()))
    move = next(iter(world.topology.state.moves.values()))
    source, target = world.name_of(move.source), world.name_of(move.target)
    world.rule([(source, target), (target, source)], BadLine(loss=1.0))
    return world, source, target


def test_both_ends_of_an_undisturbed_takeover_lack_no_data():
    world, source, target = hold_takeover()
    world.timeline.run(5)
    assert world.topology.state.moves
    assert [world.processes[name].node.lacks_data() for name in (source, target)] == [False, False]


@pytest.mark.parametrize("end", ["source", "target"])
def test_a_node_that_may_have_lost_a_moving_replica_is_not_ready_before_the_takeover_ends(end):
    world, source, target = hold_takeover()
    name = source if end == "source" else target
    if end == "source":
        replace_disk(world, name)
    else:
        world.kill(name)
        world.start(name)
    world.timeline.run(15)
    assert world.topology.state.moves
    assert "rebuilding" in world.processes[name].node.unready_reasons()
    world.heal()
    end_moves(world)
    wait_until_ready(world, name)


def test_a_node_that_is_not_ready_reports_why():
    world = cluster("ap")
    miss_the_keyspace(world, "ap")
    assert list(world.processes["n1"].node.unready_reasons()) == ["outdated_topology", "rebuilding"]
    assert world.processes["n2"].node.unready_reasons() == {}
