"""CP replicas whose data directory was emptied or restored. They cannot form a majority until they are rebuilt."""

from copy import deepcopy
from typing import Any

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import NoQuorum, ShuttingDown
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.worlds import settled_world

SPACES = {"default": Keyspace(name="default", mode="cp"), "other": Keyspace(name="other", mode="cp")}


def cluster(**options: Any) -> World:
    return settled_world(3, keyspaces=SPACES, partitions=4, run_seconds=5, **options)


def replace_disk(world: World, name: str, disk: MemoryDisk) -> None:
    """Start a node with a different disk, as after a hardware repair."""
    world.processes[name].disk = disk
    world.timeline.run(20)
    world.start(name)


def write(world: World, values: dict[bytes, bytes], **options: Any) -> None:
    with world.client("n3", **options) as client:
        for key, value in values.items():
            client.put(key, value)


def read(world: World, name: str, keys: list[bytes]) -> dict[bytes, bytes | None]:
    with world.client(name, deadline_ms=2000) as client:
        return {key: client.get(key).value for key in keys}


def learners(world: World) -> dict[str, object]:
    return {name: each.node.stats()["cp_learners"] for name, each in world.processes.items() if each.is_up}


def entries_kept(world: World, name: str) -> int:
    mode: Any = world.processes[name].node.modes["cp"]
    return sum(group.log.last_index - group.log.first_index + 1 for group in mode._replicas.groups.values())


def bytes_kept(world: World, name: str) -> int:
    mode: Any = world.processes[name].node.modes["cp"]
    return sum(group.log.size_bytes for group in mode._replicas.groups.values())


def test_new_cluster_serves_requests_only_after_all_members_have_connected() -> None:
    world = World(3, keyspaces=SPACES, partitions=4)
    world.kill("n3")
    world.timeline.run(10)
    with world.client("n1", deadline_ms=1000) as client, pytest.raises(NoQuorum):
        client.put(b"k", b"v")
    world.start("n3")
    world.timeline.run(8)
    write(world, {b"k": b"v"})
    assert learners(world) == {"n1": 0, "n2": 0, "n3": 0}
    world.kill("n3")
    world.timeline.run(5)
    assert read(world, "n1", [b"k"]) == {b"k": b"v"}


@pytest.mark.parametrize("is_restored", [False, True])
def test_two_replaced_disks_form_no_majority_while_the_third_node_is_down(is_restored: bool) -> None:
    world = cluster()
    write(world, {b"k": b"old"})
    world.timeline.run(2)
    disks = [MemoryDisk(), MemoryDisk()]
    if is_restored:
        disks = [deepcopy(world.processes[name].disk) for name in ("n1", "n2")]
        for disk in disks:
            disk.stamped = "restored"
    write(world, {b"k": b"new", b"l": b"1"})
    world.timeline.run(2)
    for name in world.names:
        world.kill(name)
    for name, disk in zip(("n1", "n2"), disks, strict=True):
        replace_disk(world, name, disk)
    world.timeline.run(10)
    for name in ("n1", "n2"):
        with world.client(name, deadline_ms=1000) as client:
            for act in (lambda: client.get(b"k"), lambda: client.put(b"k", b"x")):
                with pytest.raises(NoQuorum if is_restored else ShuttingDown):
                    act()
    world.start("n3")
    world.timeline.run(15)
    world.change_members("admin.accept_loss", {})
    world.timeline.run(10)
    assert read(world, "n1", [b"k", b"l"]) == {b"k": b"new", b"l": b"1"}
    assert learners(world) == {"n1": 0, "n2": 0, "n3": 0}


def test_emptied_node_receives_a_snapshot_and_becomes_a_voter_again() -> None:
    world = cluster()
    values = {b"%04d" % number: b"v" * 500 for number in range(1000)}
    write(world, values)
    world.timeline.run(2)
    assert entries_kept(world, "n2") < 4 * 150
    world.kill("n1")
    replace_disk(world, "n1", MemoryDisk())
    write(world, {b"0000": b"new"})
    world.timeline.run(10)
    assert learners(world) == {"n1": 0, "n2": 0, "n3": 0}
    world.kill("n2")
    world.timeline.run(5)
    assert read(world, "n1", list(values)) == values | {b"0000": b"new"}


def test_member_that_is_far_behind_catches_up_under_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_logs(monkeypatch, 500_000)
    world = cluster()
    values = {b"%04d" % number: b"v" * 2000 for number in range(1000)}
    write(world, {b"gone": b"1"} | dict(list(values.items())[:100]))
    world.kill("n1")
    world.timeline.run(3)
    write(world, values)
    with world.client("n3") as client:
        client.delete(b"gone")
    world.timeline.run(2)
    assert bytes_kept(world, "n2") <= 500_000
    assert bytes_kept(world, "n3") <= 500_000
    world.start("n1")
    later = dict.fromkeys(list(values)[::7], b"later")
    write(world, later)
    world.timeline.run(10)
    assert learners(world) == {"n1": 0, "n2": 0, "n3": 0}
    world.kill("n3")
    world.timeline.run(5)
    assert read(world, "n1", [*values, b"gone"]) == values | later | {b"gone": None}
