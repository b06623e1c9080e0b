"""A data directory is restored from a time when its node had other replicas than it has now."""

from copy import deepcopy
from random import Random

import pytest

from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.errors import ShuttingDown
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import perform
from tests.sim.support.operated_cluster import OperatedCluster
from tests.sim.support.rebalancing import (
    VALUES,
    assert_readable,
    assert_replicas_have,
    cluster,
    finish,
    leave,
    replicas_of,
    roles,
    wait_for,
    write,
)
from tests.sim.support.restarts import restart_with_backup


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seed", [1, 2])
def test_restored_node_keeps_the_replica_that_moved_back(mode, seed):
    world = cluster(mode, seed=seed, grows=True)
    (_, _, old), new = roles(world)
    process = world.processes[old]
    world.change_members("admin.weigh", {"name": old, "weight": 0.001})
    wait_for(world, lambda: bool(process.topology.state.moves))
    world.pause(new)
    world.timeline.run(0.1)
    backup = deepcopy(process.disk)
    backup.stamped = "restored"
    world.resume(new)
    finish(world)
    leave(world, new)
    finish(world)
    assert old in roles(world)[0]
    later = {b"later": b"value"}
    write(world, later)
    world.kill(old)
    process.disk = backup.kill()
    world.start(old)
    world.timeline.run(10)
    write(world, {b"last": b"value"})
    assert_replicas_have(world, VALUES | later | {b"last": b"value"})


def restored_former_sole_owner(mode):
    """Return a cluster whose isolated node was restored from the time when it had the only replica, and that node."""
    world = cluster(mode, 3, replicas=1, grows=True)
    (old,), _ = roles(world)
    backup = restart_with_backup(world, old, "restored")
    world.change_members("admin.weigh", {"name": old, "weight": 0.001})
    wait_for(world, lambda: old not in roles(world)[0])
    finish(world)
    write(world, {b"later": b"value"})
    world.kill(old)
    world.processes[old].disk = backup
    world.skip_directory_wait()
    world.partition(old)
    world.start(old)
    world.timeline.run(10)
    return world, old


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_restored_sole_replica_serves_no_request_until_a_peer_accepts_it(mode):
    world, old = restored_former_sole_owner(mode)
    with world.client(old) as client:
        with pytest.raises(ShuttingDown, match="copy that may be outdated"):
            client.put(b"lost", b"value")
        with pytest.raises(ShuttingDown, match="copy that may be outdated"):
            client.get(b"later")
        world.heal()
        world.timeline.run(10)
        assert client.get(b"later").value == b"value"


def test_copy_from_before_a_switch_serves_no_request_until_a_peer_accepts_it():
    operated = OperatedCluster(3, {"default": "ap"})
    world = operated.world
    operated.await_ready()
    operated.write()
    operated.run(1)
    copy = world.take_image("n1")
    copy.stamped = "restored"
    assert operated.switch("default") is None
    for name in world.names:
        world.kill(name)
    operated.mount("n1", copy)
    operated.run(5)
    with world.client("n1") as client, pytest.raises(ShuttingDown, match="copy that may be outdated"):
        client.put(b"lost", b"value")
    salvage = Backup(BackupOptions(run_id=b"1", allows_stale=True), lambda done, total: None)
    manifest = salvage.manifest(perform(world, salvage.run(), SimulatedDriver(world, Random(1))), "kv", 0)
    assert manifest.keyspaces["default"].keys == len(operated.written["default"]) > 0
    world.start("n2")
    world.start("n3")
    operated.await_ready()
    assert not operated.write(via="n1")


def test_ordinary_backup_takes_nothing_from_a_copy_that_no_peer_has_accepted():
    operated = OperatedCluster(2, {"default": "ap"}, replicas=2)
    world = operated.world
    operated.await_ready()
    copy = world.take_image("n1")
    copy.stamped = "restored"
    assert not operated.write()
    world.kill("n1")
    world.partition("n1")
    operated.mount("n1", copy)
    operated.run(5)
    backup = Backup(BackupOptions(run_id=b"1"), lambda done, total: None)
    manifest = backup.manifest(perform(world, backup.run(), SimulatedDriver(world, Random(1))), "kv", 0)
    assert manifest.keyspaces["default"].keys == len(operated.written["default"])


def test_restored_sole_replica_does_not_elect_itself_under_its_old_topology():
    world, old = restored_former_sole_owner("cp")
    assert replicas_of(world, old).led_group_count() == 0


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("peer_state", ["intact", "restored", "emptied", "rejoining"])
def test_restored_sole_replica_serves_its_data_once_a_peer_responds(mode, peer_state):
    world = cluster(mode, 2, replicas=1, grows=True)
    (owner,), peer = roles(world)
    world.change_members("admin.weigh", {"name": owner, "weight": 2.0})
    world.timeline.run(2)
    world.kill(owner)
    world.kill(peer)
    world.processes[owner].disk.stamped = "restored"
    if peer_state == "restored":
        world.processes[peer].disk.stamped = "restored"
    elif peer_state == "emptied":
        world.processes[peer].disk = MemoryDisk()
    world.skip_directory_wait()
    world.start(owner)
    if peer_state == "rejoining":
        world.join(peer, via=owner)
    else:
        world.start(peer)
    world.timeline.run(20)
    assert_readable(world, VALUES)
