"""When a node is ready, the operator may stop or replace the next node."""

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebuilds import is_ready, wait_until_ready
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


WITH_WITNESS = {"east": 1, "west": 1, "north": "witness"}


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_emptying_directories_in_turn_loses_nothing_if_readiness_is_awaited(mode: str) -> None:
    world = settled_world(3, keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=4, run_seconds=5)
    values = {b"%03d" % number: b"v" * 100 for number in range(300)}
    with world.client("n3") as client:
        for key, value in values.items():
            client.put(key, value)
    world.timeline.run(20)
    for name in world.names:
        process = world.processes[name]
        world.kill(name)
        process.disk = MemoryDisk()
        process.clock.jump_ms(600_000)
        world.start(name)
        assert not process.node.is_ready()
        world.timeline.run(60, until=process.node.is_ready)
        assert process.node.is_ready()
    with world.client("n1") as client:
        assert {key: client.get(key).value for key in values} == values


def cp_cluster(layout=None, nodes=3):
    sites = Sites.of(layout) if layout else None
    keyspace = Keyspace(name="default", mode="cp", n=2 if layout else min(nodes, 3))
    return settled_world(
        nodes, sites=sites, keyspaces={"default": keyspace}, partitions=4, raft_groups=2, run_seconds=5
    )


def groups(world, name):
    return world.processes[name].node.modes["cp"].groups


def write(world, near, count):
    with world.client(near) as client:
        for number in range(count):
            client.put(b"%03d" % number, b"v" * 2000)


@pytest.mark.parametrize("budget_bytes", [3000, 1 << 20], ids=["snapshot", "log"])
@pytest.mark.parametrize(
    ("layout", "restarted"),
    [(None, "n1"), (WITH_WITNESS, "n1"), (WITH_WITNESS, "n3")],
    ids=["replica", "replica with a witness", "witness"],
)
def test_restarted_node_is_ready_only_when_it_has_every_committed_entry(monkeypatch, layout, restarted, budget_bytes):
    limit_logs(monkeypatch, budget_bytes)
    world = cp_cluster(layout)
    world.kill(restarted)
    world.timeline.run(5)
    write(world, "n2", 60)
    world.timeline.run(1)
    committed = {number: group.commit_index for number, group in groups(world, "n2").items()}
    world.start(restarted)
    wait_until_ready(world, restarted)
    for number, group in groups(world, restarted).items():
        assert group.log.is_complete
        assert group.log.last_index >= committed[number]


def test_node_that_restarts_without_a_majority_is_not_ready_until_the_majority_returns():
    world = cp_cluster()
    for name in world.names:
        world.kill(name)
    world.start("n1")
    world.timeline.run(10)
    node = world.processes["n1"].node
    assert list(node.unready_reasons()) == ["catching_up"]
    assert not node.lacks_data()
    world.start("n2")
    for name in ("n1", "n2"):
        wait_until_ready(world, name)


def test_node_that_has_caught_up_stays_ready_without_a_majority():
    world = cp_cluster()
    world.kill("n2")
    world.kill("n3")
    world.timeline.run(10)
    assert is_ready(world, "n1")


def test_restarted_node_of_a_one_node_cluster_does_not_wait_for_its_election():
    world = cp_cluster(nodes=1)
    world.kill("n1")
    world.start("n1")
    wait_until_ready(world, "n1")
    assert all(group.leader is None for group in groups(world, "n1").values())
