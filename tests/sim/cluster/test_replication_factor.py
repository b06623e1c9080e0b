"""``admin.replicas``: raising the replication factor and adding a data centre while the cluster serves requests."""

from dataclasses import replace
from functools import partial

import pytest

from kvbus.config.overrides import ignored_settings
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.replication_factor import raise_replicas
from kvbus.errors import BadRequest
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.rebalancing import VALUES, assert_replicas_have, cluster, finish, wait_for

pytestmark = pytest.mark.tier("nightly")


class Load:
    """Writes new keys through every node, and reads each acknowledged write through the next node."""

    def __init__(self, world):
        self.world, self.written, self.failures, self.is_on = world, {}, [], True
        self.clients = [world.open_plain_client(name) for name in world.names]
        world.timeline.run(1)
        self.put(0)

    def put(self, number):
        if self.is_on:
            key = b"load-%d" % number
            self.send(number, {"op": "put", "key": key, "value": key}, partial(self.get, number, key))
            self.world.timeline.at(self.world.timeline.now + 0.01, partial(self.put, number + 1))

    def get(self, number, key, reply):
        self.written[key] = key
        self.send(number + 1, {"op": "get", "key": key}, partial(self.check, key))

    def check(self, key, reply):
        if reply["values"] != [key]:
            self.failures.append(reply)

    def send(self, number, fields, then):
        def answered(reply):
            (then if reply and reply["ok"] else self.failures.append)(reply)

        self.clients[number % len(self.clients)].ask(fields, answered, patience=6)

    def stop(self):
        self.is_on = False
        self.world.timeline.run(7)


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize(("nodes", "before", "after"), [(3, 1, 3), (5, 1, 3), (5, 3, 5)])
def test_raising_under_load_fails_no_operation_and_loses_nothing(mode, nodes, before, after):
    world = cluster(mode, nodes, replicas=before, partitions=4, gossip_seconds=0.3)
    if mode == "ap":
        assert ask(world, "n1", "admin.keyspace", name="default", r="quorum", w="quorum")["ok"]
    load = Load(world)
    assert ask(world, "n2", "admin.replicas", replicas=after)["ok"]
    finish(world)
    load.stop()
    assert load.failures == []
    assert len(load.written) > 150
    assert {len(row) for row in world.topology.owners} == {after}
    assert_replicas_have(world, VALUES | load.written)


def test_nodes_restart_rebuild_and_join_after_a_raise():
    world = cluster("cp", 3, replicas=2, partitions=2)
    assert ask(world, "n1", "admin.replicas", replicas=4)["ok"]
    finish(world)
    for name in world.names:
        world.kill(name)
    world.processes["n3"].disk = MemoryDisk()
    world.skip_directory_wait()
    for name in world.names:
        world.start(name)
    world.join("n4")
    wait_for(world, lambda: "n4" in world.processes)
    finish(world)
    assert {len(row) for row in world.topology.owners} == {4}
    assert_replicas_have(world, VALUES)
    config, document = world.processes["n1"].config, world.topology.state
    assert ignored_settings(config, document, {})[0] == []
    assert "restore replicas = 2" in ignored_settings(replace(config, replicas=4), document, {})[0][0]


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_data_centre_is_named_and_then_filled_by_joining_nodes(mode):
    world = cluster(mode, 3, partitions=2)
    if mode == "ap":
        code, message = refusal(ask(world, "n1", "admin.replicas", replicas={"dc1": 3, "west": 2}))
        assert code == "bad_request"
        assert "kvbus keyspace set default --r quorum --w quorum (or local_quorum" in message
        assert ask(world, "n1", "admin.keyspace", name="default", r="local_quorum", w="local_quorum")["ok"]
    assert ask(world, "n1", "admin.replicas", replicas={"dc1": 3, "west": 2})["ok"]
    for name in ("n4", "n5"):
        world.join(name)
        wait_for(world, partial(world.processes.__contains__, name))
    finish(world)
    assert [world.dcs()[name] for name in ("n4", "n5")] == ["west", "west"]
    assert {len(row) for row in world.topology.owners} == {5}
    assert_replicas_have(world, VALUES)


def test_invalid_requests_are_refused():
    world = cluster("cp", 4)
    for replicas, code, message in [
        (2, "bad_request", "cannot be lowered; copy the data into a new cluster"),
        ({"east": 3, "west": 3}, "bad_request", "include dc1=3 or more"),
        ({"dc1": 2, "west": 3}, "bad_request", "include dc1=3 or more"),
        ({"dc1": 3, "": 1}, "bad_request", "invalid data centre name"),
        *((each, "bad_request", "a positive number") for each in (0, 256, True, "5", None, {}, {"dc1": 3, "a": 0})),
    ]:
        found = refusal(ask(world, "n1", "admin.replicas", replicas=replicas))
        assert found[0] == code
        assert message in found[1]
    assert ask(world, "n1", "admin.replicas", replicas=3)["epoch"] == 1


@pytest.mark.parametrize(
    ("r", "w", "after", "is_accepted"),
    [
        (2, 2, 4, False),
        (3, 3, 5, True),
        (1, 1, 5, True),
        (1, 3, 5, False),
        ("one", "all", 5, True),
        ("quorum", 2, 5, False),
        ("local_quorum", "each_quorum", {"dc1": 3, "west": 3}, True),
        ("quorum", "each_quorum", {"dc1": 3, "west": 3}, True),
        ("local_quorum", "quorum", {"dc1": 3, "west": 3}, False),
    ],
)
def test_quorums_that_overlap_must_keep_overlapping(r, w, after, is_accepted):
    change = partial(raise_replicas, World(3, partitions=2).topology.state, after, [Keyspace(name="a", r=r, w=w)])
    if is_accepted:
        assert (change().replicas, change().keyspaces) == (after, (Keyspace(name="a", r=r, w=w),))
    else:
        with pytest.raises(BadRequest, match="could miss an acknowledged write"):
            change()


def test_a_cluster_with_several_data_centres_cannot_lose_one():
    document = raise_replicas(World(3, partitions=2).topology.state, {"dc1": 3, "west": 1}, [])
    for replicas, message in [(9, "as in dc1=3,west=1"), ({"dc1": 5}, "include west=1 or more")]:
        with pytest.raises(BadRequest, match=message):
            raise_replicas(document, replicas, [])
    assert raise_replicas(document, {"dc1": 3, "west": 3}, []).founding_replicas == 3
