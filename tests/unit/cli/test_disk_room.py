"""The estimate of the disk space that a rebalance needs."""

import json
from random import Random

import pytest

from kvbus.backup.capacity import _table_bytes
from kvbus.cli.cluster.disk_room import shortages
from kvbus.sim.disk import MemoryDisk
from kvbus.store.disk_reserve import SpaceRequest, space_shortages
from kvbus_modes.cp.raft.entries import make_record
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import opened

NAMES, OWNERS, MOVING = ["a", "b", "c"], [[0, 1], [0, 1]], [(0, 0, 2), (1, None, 2)]
SOURCES = {"a": {"engine_table_bytes": 900 << 20}, "b": {"engine_table_bytes": 100 << 20}}


def with_target(free_mib):
    return {**SOURCES, "c": {"disk_free_mib": free_mib, "engine_disk_reserve_bytes": 20 << 20}}


def test_target_needs_room_for_the_smallest_replicas_besides_its_reserve():
    assert shortages(NAMES, with_target(120), OWNERS, MOVING) == []
    assert shortages(NAMES, with_target(119), OWNERS, MOVING) == [
        "c would receive about 100 MiB and has room for 99 MiB"
    ]


def test_nodes_that_report_no_sizes_are_not_checked():
    assert shortages(NAMES, SOURCES, OWNERS, MOVING) == []
    assert shortages(NAMES, {"c": {"disk_free_mib": 0}}, OWNERS, MOVING) == []


def test_nodes_on_one_file_system_share_its_room():
    requests = [SpaceRequest(name, 40 << 20, 60, disk_id) for name, disk_id in (("a", 1), ("b", 1), ("c", 2))]
    assert space_shortages(requests) == ["a, b would receive about 80 MiB and share a disk that has room for 60 MiB"]
    assert space_shortages(request._replace(disk_id=None) for request in requests) == []


@pytest.mark.parametrize("compression", ["lz4", "none"])
def test_restore_estimates_the_size_of_tables_and_not_of_the_backup(compression):
    rng = Random(1)
    rows = {
        b"%06d" % number: json.dumps(
            [{"article": rng.randrange(900), "count": rng.randrange(5)} for _ in range(9)]
        ).encode()
        for number in range(3000)
    }
    engine, worker = opened(MemoryDisk(), EngineOptions(compression=compression))
    engine.apply(list(rows), [make_record(at, value, 0) for at, value in enumerate(rows.values())])
    engine.flush()
    worker.drain()
    estimate = _table_bytes(list(rows.items()), "cp", compresses=engine.compresses)
    assert estimate == pytest.approx(engine.stats()["table_bytes"], rel=0.2)
