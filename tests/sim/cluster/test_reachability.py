"""A node is not ready while running peers cannot connect to it; peers that are down do not make it unready."""

import pytest

from kvbus.sim.network import BadLine
from tests.machine_steps import put
from tests.sim.support.rebuilds import cluster, is_ready, wait_until_ready
from tests.sim.support.restarts import restart

pytestmark = pytest.mark.tier("nightly")


def misdirect(patch, world, peers, name):
    """Make ``peers`` fail to connect to a node, as a stale DNS record does. The node can still connect to them."""
    for peer in peers:
        patch.setattr(world.processes[peer].peers[world.processes[name].index], "greet", lambda: False)


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2"]])
def test_a_restarted_node_is_not_ready_until_its_peers_reach_it(monkeypatch, mode, peers):
    world = cluster(mode)
    with monkeypatch.context() as patch:
        misdirect(patch, world, peers, "n3")
        restart(world, "n3", run_seconds=0)
        world.timeline.run(30, until=lambda: is_ready(world, "n3"))
        assert [is_ready(world, name) for name in world.names] == [True, True, False]
        assert ", ".join(peers) in world.processes["n3"].node.unready_reasons()["not_reached"]
    world.timeline.run(1)
    assert is_ready(world, "n3")


@pytest.mark.parametrize(("peers", "becomes_ready"), [(["n1"], True), (["n1", "n2"], False)])
def test_peer_that_cannot_connect_delays_readiness_by_a_minute_if_another_peer_can(monkeypatch, peers, becomes_ready):
    world = cluster("ap")
    misdirect(monkeypatch, world, peers, "n3")
    restart(world, "n3", run_seconds=0)
    world.timeline.run(65)
    assert is_ready(world, "n3") == becomes_ready


def test_a_node_whose_own_links_come_up_late_is_not_ready_until_its_peers_reach_it(monkeypatch):
    world = cluster("ap")
    misdirect(monkeypatch, world, ["n1", "n2"], "n3")
    world.partition("n3 | n1,n2")
    restart(world, "n3", run_seconds=0)
    world.timeline.run(5)
    world.heal()
    world.timeline.run(2)
    assert not is_ready(world, "n3")


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("absent", [["n1"], ["n1", "n2"]])
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_unavailable_members_do_not_make_a_node_unready(mode, absent, is_partitioned):
    world = cluster(mode)
    for name in absent:
        if is_partitioned:
            world.cut([(name, "n3"), ("n3", name)])
        else:
            world.kill(name)
    world.timeline.run(10, until=lambda: not is_ready(world, "n3"))
    assert is_ready(world, "n3")
    restart(world, "n3", run_seconds=0)
    world.timeline.run(3)
    # After a restart, a CP replica must catch up, which needs a leader that it can reach.
    is_cut_off = mode == "cp" and len(absent) == 2
    assert list(world.processes["n3"].node.unready_reasons()) == ["catching_up"] * is_cut_off


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_new_member_that_cannot_connect_does_not_make_the_others_unready(monkeypatch, nodes):
    world = cluster("ap", nodes=nodes, grows=True)
    founders = list(world.names)
    for name in founders:
        wait_until_ready(world, name)
    world.join("new", lambda: [misdirect(monkeypatch, world, ["new"], name) for name in founders])
    world.timeline.run(15, until=lambda: not all(is_ready(world, name) for name in founders))
    assert "new" in world.members()
    assert all(is_ready(world, name) for name in founders)


def test_a_write_is_acknowledged_although_it_arrives_before_the_replica_has_connected_back(monkeypatch):
    world = cluster("ap")
    shell, write = world.open_shell("n2"), put(b"key")
    world.timeline.run(1)
    world.kill("n3")
    world.timeline.run(0.1)
    world.start("n3")
    with monkeypatch.context() as patch:
        misdirect(patch, world, ["n3"], "n2")
        world.timeline.run(1, until=lambda: world.processes["n2"].node.links.reachable() == 0b111)
        shell.submit(write)
        world.timeline.run(0.01)
    world.timeline.run(0.35)
    assert write.outcome is not None
    assert not write.outcome.degraded
    assert not world.processes["n2"].node.modes["ap"].status()["open_writes"]


@pytest.mark.usefixtures("no_anti_entropy")
def test_a_put_waits_only_briefly_for_a_reconnected_replica_that_acknowledges_other_writes():
    world = cluster("ap")
    shell, write = world.open_shell("n2"), put(b"key")
    restart(world, "n3", run_seconds=2)
    world.rule([("n3", "n2")], BadLine(loss=1.0))
    shell.submit(write)
    world.timeline.run(0.1)
    assert write.outcome is None
    world.heal()
    for number in range(5):
        shell.submit(put(b"%d" % number))
        world.timeline.run(0.1)
    assert write.outcome is not None
    assert not write.outcome.degraded
