"""The default quorums of an AP keyspace overlap, and never silently wait for another data centre."""

from functools import partial

import pytest

from kvbus.config.data_centres import Sites
from kvbus.config.node_config import NodeConfig
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.features import FEATURES
from kvbus.errors import BadRequest
from kvbus.sim import world as world_module
from kvbus.testing.plugin import _simulated
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.worlds import settled_world

LOCAL = {"r": "local_quorum", "w": "local_quorum"}
ADDRESSES = {name: f"tcp://n9:{port}" for port, name in enumerate(("client", "peer", "gossip"), 1)}


@pytest.fixture
def default_world(monkeypatch):
    """Return a function that starts a cluster whose files name no quorums."""
    monkeypatch.setattr(world_module, "NodeConfig", partial(NodeConfig, default_quorum_keyspaces=("default",)))
    return partial(settled_world, keyspaces={"default": Keyspace(name="default", r="quorum", w="quorum")})


def test_minority_of_five_replicas_is_degraded_in_an_added_keyspace():
    world = settled_world(5, replicas=5)
    order(world, "n1", "keyspace", name="carts", mode="ap")
    world.timeline.run(1)
    world.partition("n1,n2 | n3,n4,n5")
    world.timeline.run(4)
    assert world.client("n1", keyspace="carts").put(b"cart", b"beer").degraded
    assert not world.client("n4", keyspace="carts").get(b"cart").degraded


def test_default_quorums_grow_with_the_replicas_of_one_data_centre(default_world):
    world = default_world(5)
    order(world, "n1", "replicas", replicas=5)
    world.timeline.run(60, until=lambda: world.is_agreed() and not world.is_rebalancing())
    assert world.client("n1").put(b"key", b"value", receipt=True).receipt["acks"] >= 3


@pytest.mark.parametrize("quorums", [LOCAL, {"r": "quorum", "w": "quorum"}], ids=str)
@pytest.mark.parametrize(
    ("replicas", "op", "fields"),
    [
        (3, "replicas", {"replicas": {"dc1": 3, "west": 3}}),
        (4, "join", {"name": "n9", "dc": "west", "voter": "v", "features": [*FEATURES], **ADDRESSES}),
    ],
    ids=["replicas", "join"],
)
def test_second_data_centre_needs_a_choice_of_quorums(default_world, replicas, op, fields, quorums):
    world = default_world(4, replicas=replicas)
    code, message = refusal(ask(world, "n1", f"admin.{op}", **fields))
    assert (code, "kvbus keyspace set default --r local_quorum" in message) == ("bad_request", True)
    order(world, "n1", "keyspace", name="default", **quorums)
    order(world, "n1", op, **fields)


@pytest.mark.parametrize(("counts", "quorum"), [({"a": 2, "b": 2}, "local_quorum"), ({"a": 2, "b": 1}, "quorum")])
def test_fixture_gives_local_quorums_only_where_there_is_no_default(counts, quorum):
    keyspace = _simulated(Sites.of(counts), {"default": {"w": 1}}, 1, 0, None, "real").world.keyspace("default")
    assert (keyspace.r, keyspace.w) == (quorum, 1)


@pytest.mark.parametrize("quorum", [2, "quorum"])
def test_restore_into_two_data_centres_chooses_no_quorums_for_a_new_keyspace(quorum):
    source = settled_world(keyspaces={"default": Keyspace(name="default", r=quorum, w=quorum)}, run_seconds=3)
    source.client().put(b"key", b"value")
    saved = SavedKeyspace(source)
    target = settled_world(4, sites=Sites.of({"east": 2, "west": 2}), run_seconds=3)
    saved.use(target)
    with pytest.raises(BadRequest, match=r"kvbus keyspace add carts --mode ap .*--r local_quorum --w local_quorum"):
        saved.restore("carts")
    order(target, "n1", "keyspace", name="carts", mode="ap", **LOCAL)
    target.timeline.run(1)
    saved.restore("carts")
    assert (target.client(keyspace="carts").get(b"key").values, saved.warnings) == ([b"value"], [])
