"""Third-party modes whose peer frame kinds are also used by the node itself."""

import pytest

from kvbus.core.capabilities import BUILT_IN
from kvbus.core.keyspace import Keyspace
from kvbus.node import assembly
from kvbus.plugins import capabilities_of, mode_plugin
from tests.conformance import example_mode
from tests.sim.node_requests import ask, refusal
from tests.sim.worlds import settled_world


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


def test_a_configured_mode_keeps_the_frame_kinds_of_the_watch_relay(monkeypatch, caplog):
    keyspaces = {"default": Keyspace(name="default", mode="ap"), "mine": Keyspace(name="mine", mode="primary")}
    world = cluster(monkeypatch, 0x3E, keyspaces=keyspaces)
    for name in world.names:
        assert ask(world, name, "put", ks="mine", key=b"k", value=b"v")["ok"]
    code, message = refusal(ask(world, "n1", "watch", member="n2"))
    assert code == "unsupported"
    assert "frame_kinds" in message
    assert "mode primary uses reserved peer frame kinds" in caplog.text


def test_a_configured_mode_keeps_the_frame_kinds_of_slow_links(monkeypatch, caplog):
    world = cluster(monkeypatch, 0x38, keyspaces={"default": Keyspace(name="default", mode="primary")})
    for name in world.names:
        assert ask(world, name, "put", key=b"k", value=b"v")["ok"]
    assert "so this node uses no fragments" in caplog.text
