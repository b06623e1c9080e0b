"""A member with a full disk cannot block a topology change, and it catches up later."""

import pytest

from kvbus.sim.world import World
from tests.sim.test_lost_members import changed_before, order
from tests.sim.test_members import ask, refusal, world_of


def leave_no_room(world: World, name: str) -> None:
    """Let another program take all free space, including any that the node frees."""
    world.processes[name].disk.capacity_bytes = 0


def epochs(world: World) -> list[int]:
    return [process.topology.epoch for process in world.processes.values()]


@pytest.mark.parametrize("asked", ["n1", "n2"])
@pytest.mark.parametrize("is_first_change", [False, True])
def test_the_other_members_decide_and_the_full_one_catches_up_when_it_has_room(asked, is_first_change):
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
