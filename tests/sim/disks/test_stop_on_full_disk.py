"""A node whose disk fills up during a shutdown still stops cleanly, and it loses no acknowledged write."""

import json
from random import Random

import pytest

from tests.sim.support.worlds import settled_world

LARGE = bytes(8000)


@pytest.mark.parametrize("is_full", [False, True])
def test_node_stops_while_a_write_waits_for_a_slow_fsync(is_full):
    world = settled_world(3, partitions=2)
    process, client = world.processes["n1"], world.client("n2")
    client.put("before", b"1", w=3)
    process.set_sync_seconds((60.0, 60.0))
    client.put("syncing", b"2")
    client.put("queued", LARGE)
    if is_full:
        # The free space is enough for node.json, but not for the queued write.
        process.disk.capacity_bytes = sum(len(file.data) for file in process.disk.files.values()) + len(LARGE) // 2
    world.stop("n1")
    world.timeline.run(10)
    assert not process.is_up
    has_lease = json.loads(bytes(process.disk.files["node.json"].data)).get("hold_floor") is not None
    assert has_lease != is_full

    process.disk.capacity_bytes = None
    process.set_sync_seconds((0.001, 0.001))
    world.start("n1")
    world.settle()
    assert [world.client("n1").get(key, r=3).value for key in ("before", "syncing", "queued")] == [b"1", b"2", LARGE]


@pytest.mark.parametrize("free_bytes", [0, 3000])
def test_clean_stop_leaves_no_optional_file_in_the_reserve_and_the_node_starts(free_bytes):
    world = settled_world(2, partitions=2)
    world.client().put_many({b"%d" % number: Random(number).randbytes(200) for number in range(2000)})
    world.timeline.run(5)
    process = world.processes["n1"]
    process.disk.size_bytes = process.disk.used_bytes() + free_bytes
    world.timeline.run(1.5)
    world.stop("n1")
    world.timeline.run(10)
    assert [name for name in process.disk.files if name.startswith("shutdown") or name.endswith(".tmp")] == []
    process.disk.size_bytes = process.disk.used_bytes()
    world.start("n1")
    world.settle()
    assert world.client("n1").get(b"7", r=2).value == Random(7).randbytes(200)
