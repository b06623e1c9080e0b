"""Third-party modes whose peer frame kinds the node itself uses, or that the node cannot run for another reason."""

import pytest

from kvbus.core.capabilities import BUILT_IN
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ConfigError
from kvbus.node import assembly
from kvbus.plugins import capabilities_of, mode_plugin
from tests.conformance import example_mode
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.worlds import settled_world


def cluster(monkeypatch, first_kind, **options):
    plugin = example_mode.PrimaryPlugin()
    monkeypatch.setattr(example_mode, "REQUEST", first_kind)
    monkeypatch.setattr(example_mode, "REPLY", first_kind + 1)
    monkeypatch.setattr(example_mode.PrimaryPlugin, "frame_kinds", range(first_kind, first_kind + 2))
    monkeypatch.setattr(assembly, "installed_modes", lambda: {**BUILT_IN, "primary": capabilities_of(plugin)})
    return settled_world(
        3, seed=1, partitions=4, find_mode=lambda name: mode_plugin(name) if name in BUILT_IN else plugin, **options
    )


@pytest.mark.parametrize("first_kind", [0x2F, 0x38, 0x3E, 0x3F])
def test_a_mode_with_reserved_frame_kinds_cannot_be_added(monkeypatch, first_kind):
    world = cluster(monkeypatch, first_kind)
    code, message = refusal(ask(world, "n1", "admin.keyspace", name="new", mode="primary"))
    assert code == "unsupported"
    assert "0x30 to 0x3f" in message


@pytest.mark.parametrize("first_kind", [0x38, 0x3E])
def test_a_configured_mode_with_reserved_frame_kinds_does_not_start(monkeypatch, first_kind):
    with pytest.raises(ConfigError, match=r"mode primary uses reserved peer frame kinds .*; change its frame_kinds"):
        cluster(monkeypatch, first_kind, keyspaces={"default": Keyspace(name="default", mode="primary")})


def test_a_mode_that_does_not_inherit_from_mode_cannot_be_added(monkeypatch):
    members = {name: value for name, value in vars(example_mode.PrimaryMode).items() if name != "__dict__"}
    monkeypatch.setattr(example_mode.PrimaryPlugin, "create", type("PrimaryMode", (), members))
    world = cluster(monkeypatch, 0x40)
    code, message = refusal(ask(world, "n1", "admin.keyspace", name="new", mode="primary"))
    assert code == "unsupported"
    assert "does not inherit from kvbus.ports.Mode; add that base class" in message
    assert all(process.is_up for process in world.processes.values())
