"""A step leaves its input unchanged, although the modes receive a tick with the node's additions."""

from copy import copy
from dataclasses import fields

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.node.machine import Node
from kvbus_modes.ap.mode import ApMode
from tests.sim.support.node_requests import ask
from tests.sim.support.worlds import settled_world

AP = {"default": Keyspace(name="default", n=2, r=1, w=2)}
BOTH = {**AP, "cp": Keyspace(name="cp", mode="cp", n=2)}


def contents(tick):
    return {each.name: copy(getattr(tick, each.name)) for each in fields(tick)}


@pytest.mark.parametrize("keyspaces", [AP, BOTH], ids=["one mode", "two modes"])
def test_step_leaves_its_input_unchanged(monkeypatch, keyspaces):
    node_step, mode_step = Node.step, ApMode.step
    inputs, modified, differed_for_the_mode = {}, set(), set()

    def differences(tick):
        return {name for name, value in contents(tick).items() if value != inputs[name]}

    def step_node(node, tick, out):
        inputs.update(contents(tick))
        node_step(node, tick, out)
        modified.update(differences(tick))

    def step_mode(mode, tick, out):
        differed_for_the_mode.update(differences(tick))
        mode_step(mode, tick, out)

    monkeypatch.setattr(Node, "step", step_node)
    monkeypatch.setattr(ApMode, "step", step_mode)
    world = settled_world(3, replicas=2, keyspaces=keyspaces, partitions=4, run_seconds=3)
    keys = [b"%d" % number for number in range(20)]
    # The node owns only some of these keys, so it forwards the others.
    assert ask(world, "n1", "mput", keys=keys, values=keys)["ok"]
    assert ask(world, "n1", "watch", member="n2")["ok"]
    assert ask(world, "n1", "watch", member="n2", keys=keys[:1])["ok"]
    assert ask(world, "n1", "admin.repair")["ok"]
    assert ask(world, "n1", "admin.repair", partition=0)["ok"]
    assert ask(world, "n1", "admin.keyspace", name="added", mode="ap")["ok"]
    world.processes["n2"].clock.jump_ms(3_600_000)
    world.timeline.run(2)
    world.stop("n3")
    world.timeline.run(2)

    assert modified == set()
    assert differed_for_the_mode >= {
        "fell_silent", "frames", "is_stopping", "jobs", "repairs", "requests", "scans", "topology_changed", "wall_ms",
    }  # fmt: skip
