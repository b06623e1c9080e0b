"""A backup is recognized by its cluster even if every data directory has been replaced since it was made."""

from copy import deepcopy

import pytest

from kvbus.sim.disk import MemoryDisk
from tests.sim.support.membership import missing, world_of, write
from tests.sim.support.restarts import restart, restart_with_backup


def restart_with(world, name, disk):
    restart(world, name, disk, run_seconds=20)
    assert world.is_linked()
    assert world.processes[name].node.is_ready()


@pytest.mark.parametrize("emptied", ["n2 n3", "n1 n2 n3", "n2 n3 n1", "n1 n2 n3 n1 n2 n3"])
def test_a_backup_from_before_the_other_directories_is_rebuilt(emptied):
    world = world_of(3, 0)
    write(world, "n1", b"1")
    backup = restart_with_backup(world, "n1", "copy")
    world.settle()
    for name in emptied.split():
        restart_with(world, name, MemoryDisk())
    write(world, "n2", b"2")
    for name in ("n2", "n3"):
        restart_with(world, name, world.processes[name].disk)
    restart_with(world, "n1", backup)
    world.kill("n2")
    world.timeline.run(5)
    assert missing(world, "n1", b"2") == []


def test_backup_of_another_cluster_with_the_same_name_is_rejected():
    other, world = world_of(3, 1), world_of(3, 0)
    for each in (other, world):
        restart_with(each, "n2", MemoryDisk())
        each.kill("n1")
    backup = world.processes["n1"].disk = deepcopy(other.processes["n1"].disk)
    backup.stamped = "copy"
    world.skip_directory_wait()
    world.start("n1")
    world.timeline.run(10)
    assert not any(link.is_up for link in world.processes["n1"].peers.values())
    assert any("another cluster" in event for _, _, event, _ in world.trace.events)
