"""A member with a full disk cannot block a topology change, and it catches up later."""

import pytest

from kvbus.sim.world import World
from tests.sim.support.membership import changed_before, end_moves, missing, world_of, write
from tests.sim.support.node_requests import ask, order, refusal


def leave_no_room(world: World, name: str) -> None:
    """Let another program take all free space, including any that the node frees."""
    world.processes[name].disk.capacity_bytes = 0


def epochs(world: World) -> list[int]:
    return [process.topology.epoch for process in world.processes.values()]


@pytest.mark.parametrize("asked", ["n1", "n2"])
@pytest.mark.parametrize("is_first_change", [False, True])
def test_topology_changes_despite_a_full_disk_and_that_member_catches_up_later(asked, is_first_change):
    world = world_of(3, 1) if is_first_change else changed_before(3, 1)
    before = world.topology.epoch
    leave_no_room(world, "n1")
    order(world, asked, "keyspace", name="one")
    order(world, asked, "keyspace", name="two")
    world.timeline.run(3)
    assert epochs(world) == [before, before + 2, before + 2]
    world.processes["n1"].disk.capacity_bytes = None
    world.timeline.run(5)
    assert len(set(epochs(world))) == 1
    assert {"one", "two"} <= set(world.processes["n1"].node.keyspaces)


def test_a_majority_of_full_disks_changes_nothing_and_the_error_names_them():
    world = changed_before(3, 1)
    leave_no_room(world, "n1")
    leave_no_room(world, "n3")
    code, message = refusal(ask(world, "n2", "admin.keyspace", name="one"))
    assert code == "no_quorum"
    assert "n1, n3 could not write topology.json" in message
    assert world.topology.state.keyspaces == ()


@pytest.mark.parametrize("is_first_change", [False, True])
def test_a_member_with_a_full_disk_can_be_decommissioned(is_first_change):
    world = world_of(4, 1) if is_first_change else changed_before(4, 1)
    write(world, "n2", b"2")
    disk = world.processes["n1"].disk
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    order(world, "n2", "leave", name="n1")
    world.timeline.run(60, until=lambda: not world.is_rebalancing())
    assert not world.is_rebalancing()
    assert missing(world, "n2", b"2") == []
    disk.capacity_bytes = None
    end_moves(world)
    assert world.members() == ["n2", "n3", "n4"]
