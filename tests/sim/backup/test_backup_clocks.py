"""Backups when a clock is wrong, and backups of a keyspace whose restore is unfinished."""

from random import Random

import pytest

from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.backup.page import Page
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import back_up, cluster, perform
from tests.sim.support.node_requests import ask

HOUR_MS = 3_600_000


@pytest.mark.parametrize(("mode", "typed"), [("ap", False), ("ap", True), ("cp", False), ("cp", True)])
def test_record_that_looks_expired_is_exported_with_its_expiry_time(mode, typed):
    world = cluster(1, partitions=1)
    assert ask(world, "n1", "admin.keyspace", name="sessions", mode=mode, **{"typed": True} if typed else {})["ok"]
    world.timeline.run(2)
    with world.client(keyspace="sessions") as client:
        client.put(b"anna", b"v", ttl_ms=HOUR_MS)
        client.put(b"deleted", b"v", ttl_ms=HOUR_MS)
        client.delete(b"deleted")
    process = world.processes["n1"]
    keyspace, now_ms = process.node.keyspaces["sessions"], process.clock.wall_ms()
    pairs, page = list(process.engine.scan(keyspace.engine_head(0), keyspace.engine_head(1))), Page()
    process.node.modes[mode].exporter().add_rows(page, keyspace, pairs, now_ms + 2 * HOUR_MS)
    assert (page.keys, page.expiries_ms) == ([b"anna"], [pytest.approx(now_ms + HOUR_MS, abs=1000)])


@pytest.mark.parametrize("wrong", ["n1", "n2", "n3"])
def test_backup_is_dated_by_the_majority_of_the_clocks(wrong):
    world = cluster()
    now_ms = world.processes[wrong].clock.wall_ms()
    world.processes[wrong].clock.jump_ms(2 * HOUR_MS)
    backup = Backup(BackupOptions(run_id=b"run"), lambda done, total: None)
    entries = perform(world, backup.run(), SimulatedDriver(world, Random(1)))
    manifest = backup.manifest(entries, "sim", local_ms=now_ms + 1000 * HOUR_MS)
    assert (manifest.taken_at_ms, manifest.replicas) == (pytest.approx(now_ms, abs=1000), 3)
    assert len(manifest.node_ids) == 3


def test_backup_with_a_future_date_does_not_silence_the_alert():
    world = cluster(1)
    process = world.processes["n1"]
    assert ask(world, "n1", "admin.backup", taken_at_ms=process.clock.wall_ms() + 1000 * HOUR_MS)["ok"]
    assert process.node.metrics.last_backup_ms == pytest.approx(process.clock.wall_ms(), abs=1000)


@pytest.mark.parametrize("keyspace", ["default", "bank"])
@pytest.mark.parametrize("change", ["none", "finishes", "begins"])
def test_unfinished_restore_makes_the_backup_degraded(keyspace, change):
    world, changed = cluster(), []
    client, marker = world.open_plain_client("n1"), {"ks": keyspace, "key": MARKER_KEY}

    def change_marker(request):
        if request.operation == "pin" and change != "none" and not changed:
            changed.append(request)
            fields = {"op": "delete"} if change == "finishes" else {"op": "put", "value": b"{}"}
            client.ask({**marker, **fields}, changed.append, patience=2)
            world.timeline.run(1)

    if change != "begins":
        assert ask(world, "n1", "put", **marker, value=b"{}")["ok"]
    entries, rows = back_up(world, change_marker, keyspaces=[keyspace], each_group=True)
    assert (entries[keyspace].is_degraded, entries[keyspace].is_restoring) == (True, True)
    assert bool(rows[keyspace]) == (change != "finishes")
