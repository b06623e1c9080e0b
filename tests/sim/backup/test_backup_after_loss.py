"""Backups and findings of a cluster in which all owners of some partitions start without their disks."""

from random import Random

import pytest

from kvbus.backup.catalog import Catalog
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.cli.status.findings import findings
from kvbus.errors import NoQuorum
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import cluster, fill, perform
from tests.sim.support.node_requests import ask, order
from tests.sim.support.surveys import survey_of

KEYS = 60


def take_backup(world, *earlier, **options):
    """Return the manifest of a new backup in a location that holds ``earlier``."""
    sequence = 1 + max((each.position for each in earlier), default=0)
    backup = Backup(BackupOptions(run_id=b"%d " % sequence, sequence=sequence, **options), lambda done, total: None)
    return backup.manifest(perform(world, backup.run(), SimulatedDriver(world, Random(1))), "kv", 0)


def deleted_by(new, *earlier):
    return Catalog([*earlier, new]).retention(new, 1, [each.name for each in earlier], new.keyspaces).deleted


def filled_cluster(nodes=6, seed=1):
    world = cluster(nodes, seed)
    fill(world, "default", KEYS)
    fill(world, "bank", KEYS)
    world.timeline.run(5)
    return world


def start_empty(world, names):
    """Start the nodes on empty disks, and return their previous disks."""
    for name in names:
        world.kill(name)
    disks = {name: world.take_image(name) for name in names}
    world.timeline.run(20)
    for name in names:
        world.roll_back(name, MemoryDisk())
    return disks


def lose_owners(world):
    """Empty the owners of one key. Return the lost partitions and the previous disks."""
    names = world.owners("bank", b"k1")
    nodes = {world.topology.index[name] for name in names}
    lost = tuple(partition for partition, owners in enumerate(world.topology.owners) if set(owners) == nodes)
    return lost, start_empty(world, names)


def test_backup_is_degraded_until_the_disks_return_and_the_loss_is_accepted():
    world = filled_cluster()
    good = take_backup(world)
    lost, disks = lose_owners(world)
    world.timeline.run(30)
    (finding,) = findings(survey_of(world))
    assert f"because {', '.join(sorted(disks))} started without their data" in finding.message
    refused = tuple(world.topology.loss_report().refused)
    for options in ({}, {"each_group": True}, {"allows_stale": True}):
        started_at, manifest = world.timeline.now, take_backup(world, good, **options)
        assert world.timeline.now - started_at < 3
        assert deleted_by(manifest, good) == []
        for name, entry in manifest.keyspaces.items():
            # Only a salvage reads the groups that have lost a majority.
            missing = refused if name == "bank" and "allows_stale" not in options else lost
            healthy = sum(world.partition_of(name, b"k%d" % number) not in missing for number in range(KEYS))
            assert (entry.is_degraded, entry.missing_partitions, entry.keys) == (True, missing, healthy)
    with world.client() as client:
        interim = {b"interim%d" % number: b"v" for number in range(KEYS)}
        client.put_many(interim, raise_on_error=True)
    for name, disk in disks.items():
        world.kill(name)
        world.timeline.run(20)
        world.roll_back(name, disk)
        process = world.processes[name]
        world.timeline.run(60, until=lambda process=process: process.is_up and process.node.is_ready())
    world.timeline.run(10)
    (finding,) = findings(survey_of(world))
    assert f"these members have data again: {', '.join(sorted(disks))} (" in finding.message
    assert take_backup(world).degraded
    order(world, "n1", "accept_loss")
    world.timeline.run(15)
    assert findings(survey_of(world)) == []
    manifest = take_backup(world)
    assert (manifest.degraded, manifest.keys) == ([], 2 * KEYS + len(interim))


def test_pin_of_a_lost_partition_is_stale_for_earlier_versions():
    world = filled_cluster()
    lost, disks = lose_owners(world)
    world.timeline.run(30)
    reply = ask(world, next(iter(disks)), "admin.pin", ks="default", pin=b"p", partitions=list(lost))
    assert reply["stale"] == reply["partitions"] == list(lost)


@pytest.mark.parametrize(("keyspace", "seconds"), [("default", 0), ("default", 0.3), ("bank", 0)])
def test_backup_that_begins_before_the_loss_is_found_replaces_nothing(keyspace, seconds):
    world = filled_cluster()
    good = take_backup(world, keyspaces=[keyspace])
    lose_owners(world)
    world.timeline.run(seconds)
    try:
        is_refused = bool(take_backup(world, good, keyspaces=[keyspace]).degraded)
    except NoQuorum:
        is_refused = True
    assert is_refused
    assert not good.degraded


def test_last_backup_from_before_an_accepted_loss_stays():
    world = filled_cluster()
    good = take_backup(world, older := take_backup(world))
    lose_owners(world)
    world.timeline.run(30)
    order(world, "n1", "accept_loss", epoch=ask(world, "n1", "topology")["losses"]["epoch"])
    world.timeline.run(15)
    assert findings(survey_of(world)) == []
    manifest = take_backup(world, good)
    assert not manifest.degraded
    assert manifest.keys < good.keys
    assert deleted_by(manifest, older, good) == [older.name]


def test_last_backup_from_before_a_rebuild_from_one_survivor_stays():
    world = filled_cluster(3)
    good = take_backup(world, older := take_backup(world))
    start_empty(world, ["n1", "n3"])
    world.timeline.run(40)
    (finding,) = findings(survey_of(world))
    assert finding.message.startswith("data may be lost: all keys of bank")
    assert "and all keys of default (they are degraded" in finding.message
    manifest = take_backup(world, good)
    entry = manifest.keyspaces["default"]
    assert (entry.is_degraded, entry.missing_partitions, entry.keys) == (True, (), KEYS)
    assert deleted_by(manifest, older, good) == []
    order(world, "n1", "accept_loss")
    world.timeline.run(15)
    assert deleted_by(take_backup(world, good), older, good) == [older.name]
