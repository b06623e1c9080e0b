"""A member whose vote every topology change needs can return with an empty or a restored data directory."""

from copy import deepcopy
from dataclasses import replace

import pytest

from kvbus.sim.world import World
from tests.sim.test_lost_members import order
from tests.sim.test_members import SPACES, ask, end_moves, missing, refusal, write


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


def with_an_old_backup_of_the_only_voter():
    """Return two nodes that have the keyspace "second". n1 is down, and its directory predates that keyspace."""
    world = World(2, seed=1, partitions=2)
    world.settle()
    order(world, "n1", "keyspace", name="first")
    world.kill("n1")
    backup = deepcopy(world.processes["n1"].disk)
    backup.stamped = "copy"
    world.start("n1")
    order(world, "n1", "keyspace", name="second")
    world.timeline.run(1)
    world.kill("n1")
    world.processes["n1"].disk = backup
    world.skip_directory_wait()
    return world


@pytest.mark.parametrize("is_isolated", [False, True])
def test_the_restored_only_voter_does_not_decide_an_epoch_again(is_isolated):
    world = with_an_old_backup_of_the_only_voter()
    if is_isolated:
        world.partition("n1")
    world.start("n1")
    if is_isolated:
        code, message = refusal(ask(world, "n1", "admin.keyspace", name="third"))
        assert code == "no_quorum"
        assert "n2 may have a newer topology" in message
        world.heal()
    world.timeline.run(4)
    first, second = world.processes.values()
    assert first.topology.state == second.topology.state
    assert "second" in first.node.keyspaces
    assert world.topology.state.entries[0].voter == first.directory.kept.voter


def test_the_restored_only_voter_needs_force_to_remove_a_lost_member():
    world = with_an_old_backup_of_the_only_voter()
    world.kill("n2")
    world.start("n1")
    assert "kvbus leave n2 --lost --force" in refusal(ask(world, "n1", "admin.leave", name="n2", lost=True))[1]
    order(world, "n1", "leave", name="n2", lost=True, force=True)
    order(world, "n1", "keyspace", name="third")


def test_the_restored_only_voter_admits_a_member_that_has_lost_its_directory():
    world = with_an_old_backup_of_the_only_voter()
    world.kill("n2")
    world.start("n1")
    world.join("n2", via="n1")
    world.timeline.run(15)
    assert world.processes["n2"].is_up
    order(world, "n2", "keyspace", name="third")


def with_a_member_that_missed_a_join():
    """Return three nodes. n1 is down, and n2 has been down since before n3 joined."""
    world = World(2, seed=1, partitions=2, grows=True)
    world.settle()
    order(world, "n1", "keyspace", name="first")
    world.timeline.run(1)
    world.kill("n2")
    world.join("n3", via="n1")
    world.timeline.run(5)
    world.kill("n1")
    return world


def test_a_member_learns_the_topology_from_a_member_that_it_does_not_know():
    world = with_a_member_that_missed_a_join()
    world.start("n2")
    world.timeline.run(3)
    assert world.processes["n2"].topology.state == world.processes["n3"].topology.state


@pytest.mark.parametrize("flaw", ["another directory", "another member", "no such member", "corrupt"])
def test_a_member_ignores_an_offered_topology_that_does_not_continue_its_own(flaw):
    world = with_a_member_that_missed_a_join()
    world.kill("n3")
    world.start("n2")
    world.timeline.run(1)
    process, newer = world.processes["n2"], world.processes["n3"].topology.state
    first, second, third = newer.entries
    entries = {
        "another directory": (first, replace(second, voter="other"), third),
        "another member": (replace(first, member=replace(first.member, name="other")), second, third),
        "no such member": (first,),
    }
    before = process.topology.state
    process.take_offer(replace(newer, entries=entries[flaw]).encode() if flaw in entries else b"{")
    world.timeline.run(1)
    assert process.topology.state == before
