"""Adding keyspaces of modes that only some members have installed."""

import json
from types import SimpleNamespace

import pytest

from kvbus.core.capabilities import BUILT_IN, Capabilities, keyspace_capabilities
from kvbus.core.topology.changes import decommission
from kvbus.errors import Unsupported
from kvbus.node import assembly
from kvbus.plugins import capabilities_of, mode_plugin
from tests.conformance.example_mode import PrimaryPlugin
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.restarts import restart
from tests.sim.support.worlds import settled_world


@pytest.fixture
def installed(monkeypatch):
    """Return the modes that a node finds at its next start."""
    modes = dict(BUILT_IN)
    monkeypatch.setattr(assembly, "installed_modes", lambda: modes)
    return modes


def cluster(nodes=3):
    return settled_world(
        nodes, seed=1, partitions=4, find_mode=lambda name: mode_plugin(name) if name in BUILT_IN else PrimaryPlugin()
    )


def add(world, near="n1", name="new", mode="primary"):
    return ask(world, near, "admin.keyspace", name=name, mode=mode)


def test_every_member_must_have_the_mode(installed):
    world = cluster()
    assert refusal(add(world)) == ("bad_request", "no mode 'primary' is installed on n1, n2, n3; choose one of: ap, cp")
    installed["primary"] = capabilities_of(PrimaryPlugin())
    restart(world, "n1")
    for near in ("n1", "n2"):
        code, message = refusal(add(world, near, mode="PRIMARY"))
        assert code == "unsupported"
        assert "install it on n2, n3," in message
    restart(world, "n2")
    world.kill("n3")
    assert refusal(add(world))[1].endswith("start, reconnect or force-remove n3")
    world.start("n3")
    world.timeline.run(5)
    assert json.loads(add(world)["document"])["features"] == ["mode:primary"]
    assert ask(world, "n2", "put", ks="new", key=b"k", value=b"v")["ok"]
    assert ask(world, "n3", "get", ks="new", key=b"k")["values"] == [b"v"]


def test_a_mode_cannot_start_during_rebalancing(installed):
    installed["primary"] = capabilities_of(PrimaryPlugin())
    world = cluster(4)
    rebalancing = decommission(world.topology.state, "n4")
    requests = world.processes["n1"].node._membership._change_requests
    with pytest.raises(Unsupported, match="during rebalancing"):
        requests.parse("admin.keyspace", {"name": "new", "mode": "primary"})(rebalancing)


def test_a_second_mode_with_raft_groups_is_rejected(installed):
    installed["primary"] = Capabilities(uses_raft_groups=True)
    world = cluster()
    assert json.loads(add(world, name="bank", mode="CP")["document"])["format"] == 1
    assert refusal(add(world)) == ("bad_request", "a cluster can have only one mode with Raft groups; use mode cp")


def test_a_mode_cannot_take_the_frame_kinds_of_another(installed):
    installed["primary"] = installed["twin"] = capabilities_of(PrimaryPlugin())
    world = cluster()
    assert add(world)["ok"]
    assert "use the same peer frame kinds" in refusal(add(world, name="other", mode="twin"))[1]


def test_a_plugin_without_capabilities_makes_no_claims():
    assert capabilities_of(SimpleNamespace(name="yours")) == Capabilities()


def test_older_and_newer_nodes_are_understood():
    hello = {"keyspaces": {mode: {"mode": mode} for mode in ("ap", "cp", "yours")}}
    assert [keyspace_capabilities(hello, name) for name in hello["keyspaces"]] == [*BUILT_IN.values(), Capabilities()]
    hello["modes"] = {"yours": {**Capabilities(replicas=1).as_map(), "later": True}}
    assert keyspace_capabilities(hello, "yours") == Capabilities(replicas=1)
