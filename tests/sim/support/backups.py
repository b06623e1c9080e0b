"""Backups and restores of simulated clusters."""

from random import Random

from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.survey import survey_members
from kvbus.backup.targets import Target, check_targets, prepare_targets, require_members
from kvbus.core.keyspace import Keyspace
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.worlds import settled_world

NOW_MS = 1_800_000_000_000


def cluster(nodes=3, seed=1, partitions=8, **options):
    keyspaces = {"default": Keyspace(name="default"), "bank": Keyspace(name="bank", mode="cp")}
    return settled_world(nodes, seed=seed, partitions=partitions, keyspaces=keyspaces, run_seconds=3, **options)


def perform(world, procedure, driver=None):
    results = []
    (driver or SimulatedDriver(world, Random(1))).run(procedure, results.append)
    world.timeline.run(200, until=lambda: bool(results))
    if isinstance(results[0], Exception):
        raise results[0]
    return results[0]


def back_up(world, on_request=lambda request: None, **options):
    """Return the manifest's entries, and the (key, value, expiry) rows of each keyspace."""
    driver = SimulatedDriver(world, Random(1))
    driver.on_request = on_request
    entries = perform(world, Backup(BackupOptions(run_id=b"run", **options), lambda done, total: None).run(), driver)
    return entries, {
        name: sorted(row for p in driver.pages(entry) for row in zip(p.keys, p.values, p.expiries_ms, strict=True))
        for name, entry in entries.items()
    }


def fill(world, keyspace, count=60):
    rows = sorted((b"k%d" % number, b"v%d" % number, 0) for number in range(count))
    with world.client(keyspace=keyspace) as client:
        client.put_many([row[:2] for row in rows], raise_on_error=True)
    return rows


def pins(world):
    return sum(process.node.stats()["backup_pins"] for process in world.processes.values() if process.is_up)


def prepare(world, entry, now_ms=NOW_MS):
    targets, found = [Target("bank", "bank", entry)], perform(world, survey_members())
    check_targets(targets, found)
    require_members(targets, found)
    return perform(world, prepare_targets(targets, found, NOW_MS, now_ms))
