"""``[node] client_domain`` qualifies the host names that a node reports to clients."""

from dataclasses import replace
from pathlib import Path

import pytest

from kvbus.config.loader import load_config
from kvbus.core.addresses import in_domain
from kvbus.errors import ConfigError
from kvbus.sim.world import World

NODE = {"KVBUS_NODE__NAME": "n1", "KVBUS_NODE__DATA_DIR": "data"}


@pytest.mark.parametrize(
    ("host", "qualified"),
    [
        ("kvbus-0.kvbus", "kvbus-0.kvbus.data.svc"),
        ("kvbus-0.kvbus.data.svc", "kvbus-0.kvbus.data.svc"),
        ("db.example.", "db.example."),
        ("10.0.0.1", "10.0.0.1"),
        ("[fd00::1]", "[fd00::1]"),
    ],
)
def test_only_relative_host_names_get_the_domain(host, qualified):
    assert in_domain(f"tcp://{host}:7400", "data.svc") == f"tcp://{qualified}:7400"


def test_an_invalid_domain_is_refused():
    with pytest.raises(ConfigError, match="KVBUS_NODE__CLIENT_DOMAIN"):
        load_config(Path("/dev/null"), NODE | {"KVBUS_NODE__CLIENT_DOMAIN": "data:7400"})


def test_a_node_that_restarts_with_a_domain_reports_it_and_stays_a_member():
    world = World(3)
    for name, process in world.processes.items():
        world.kill(name)
        members = tuple(replace(each, client=f"tcp://{each.name}:7400") for each in process.config.members)
        process.config = replace(process.config, members=members)
    for name in world.names:
        world.start(name)
    world.settle()
    world.kill("n1")
    world.processes["n1"].config = replace(world.processes["n1"].config, client_domain="data.svc")
    world.start("n1")
    world.settle()
    for name, suffix in [("n1", ".data.svc"), ("n2", "")]:
        nodes = world.client(name).topology()["nodes"]
        assert [node["client"] for node in nodes] == [f"tcp://{each}{suffix}:7400" for each in world.names]
        assert [node["status"] for node in nodes] == ["up"] * 3
