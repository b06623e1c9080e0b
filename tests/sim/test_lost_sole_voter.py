"""A member whose vote every topology change needs can rejoin with an empty data directory."""

import pytest

from kvbus.sim.world import World
from tests.sim.test_members import SPACES, end_moves, missing, write


def two_nodes(founders):
    world = World(founders, seed=1, keyspaces=SPACES, partitions=8, grows=True)
    world.settle()
    if founders == 1:
        world.join("n2")
        world.timeline.run(10)
        end_moves(world)
    world.timeline.run(5)
    write(world, "n2", b"1")
    return world


@pytest.mark.parametrize("founders", [1, 2])
def test_a_required_voter_rejoins_and_registers_its_new_directory(founders):
    world = two_nodes(founders)
    world.kill("n1")
    world.skip_directory_wait()
    world.timeline.run(5)
    world.join("n1", via="n2")
    world.timeline.run(30)
    process = world.processes["n1"]
    assert process.is_up
    assert process.node.is_ready()
    assert world.topology.state.entries[0].voter == process.directory.kept.voter
    assert missing(world, "n1", b"1") == []


def test_the_only_voter_waits_for_a_member_that_may_have_a_newer_topology():
    world = two_nodes(1)
    world.join("n3", lambda: world.kill("n3"))
    world.timeline.run(10)
    world.kill("n1")
    world.skip_directory_wait()
    world.timeline.run(5)
    world.join("n1", via="n2")
    world.timeline.run(30)
    assert not world.processes["n1"].is_up
    world.start("n3")
    world.timeline.run(90, until=lambda: world.processes["n1"].is_up)
    end_moves(world)
    world.timeline.run(10)
    assert missing(world, "n1", b"1") == []
