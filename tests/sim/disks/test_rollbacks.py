"""A node that has gone back in time counts in no quorum, reuses no version number, and is rebuilt by itself."""

from random import Random

import pytest

from kvbus.errors import BadRequest, ConfigError, ShuttingDown
from kvbus.node.verification import can_start, verify_directory
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.rollbacks import newest_segment
from kvbus_modes.ap.versions.context import Context
from kvbus_storage import TOOLS
from tests.sim.support.backups import back_up
from tests.sim.support.damage_matrix import damage_file
from tests.sim.support.rollback_matrix import (
    KEYS,
    REPORT_SECONDS,
    Case,
    Ledger,
    await_ready,
    cluster,
    restart,
    run,
    stop,
)

pytestmark = pytest.mark.tier("nightly")


def events(world, name, event):
    return [fields for _, node, each, fields in world.trace.events if (node, each) == (name, event)]


def actors(context):
    return set(Context.from_bytes(context).events)


@pytest.mark.parametrize(
    "case",
    [
        Case("image", "running", 0, lagging=True, down=False),
        Case("image", "stopped", 1, lagging=False, down=True),
        Case("image", "stopped", 3, lagging=True, down=False),
        Case("cut half", "stopped", 0, lagging=True, down=True),
        Case("flip last", "interrupted", 0, lagging=True, down=True),
    ],
    ids=str,
)
def test_sample_of_the_matrix(case):
    run(case)


def test_start_without_writes_is_enough_to_reveal_an_image():
    world = cluster()
    stop(world, "n1")
    image = world.take_image("n1")
    restart(world, "n1")
    world.roll_back("n1", image)
    world.timeline.run(3)
    assert "has seen a start of this node" in events(world, "n1", "rolled_back")[0]["reason"]


def test_node_says_why_it_is_rebuilt_even_after_a_restart():
    world = cluster()
    image = world.take_image("n1")
    Ledger(world).write(b"lost")
    world.timeline.run(REPORT_SECONDS)
    # The rebuild cannot finish without n3.
    world.kill("n3")
    world.roll_back("n1", image)
    world.timeline.run(3)
    restart(world, "n1")
    node = world.processes["n1"].node
    assert "gone back in time (n2 has seen this node at LSN" in node.unready_reasons()["rebuilding"]
    assert node.stats()["rolled_back"] == 1
    assert len(events(world, "n1", "restarting")) == 1
    world.start("n3")
    await_ready(world)
    assert node.stats()["rolled_back"] == 0


def test_new_writes_do_not_hide_a_rollback():
    world = cluster()
    ledger, image = Ledger(world), world.take_image("n1")
    ledger.write(b"lost")
    world.timeline.run(REPORT_SECONDS)
    lsn = world.processes["n1"].engine.synced_lsn
    world.partition("n1")
    world.roll_back("n1", image)
    while world.processes["n1"].engine.synced_lsn <= lsn:
        ledger.write(b"alone", KEYS[:1], keyspaces=["default"])
    restart(world, "n1")
    world.heal()
    world.timeline.run(3)
    assert events(world, "n1", "rolled_back")


@pytest.mark.parametrize("lagging_peer", [False, True])
def test_rolled_back_node_reuses_no_version_number_before_it_learns_of_the_rollback(lagging_peer):
    world = cluster()
    world.client("n1").put(b"key", b"old")
    stop(world, "n1")
    image = world.take_image("n1")
    if lagging_peer:
        stop(world, "n3")
    world.start("n1")
    lost = [world.client("n1").put(key, b"lost").ctx for key in (b"key", b"other")]
    world.partition("n2" if lagging_peer else "n1")
    if lagging_peer:
        world.start("n3")
    world.roll_back("n1", image)
    new = [world.client("n1").put(key, b"new").ctx for key in (b"key", b"other")]
    assert all(actors(after) - actors(before) for before, after in zip(lost, new, strict=True))
    world.heal()
    world.timeline.run(3)
    await_ready(world)
    for key in (b"key", b"other"):
        assert sorted(world.client("n2").get(key, cl="all").values) == [b"lost", b"new"]


def test_clean_restarts_do_not_lengthen_vector_clocks():
    world = cluster()
    first = world.client("n1").put(b"key", b"value").ctx
    stop(world, "n3")
    restart(world, "n1")
    # The lease survives a start that never met all members.
    restart(world, "n1")
    world.start("n3")
    await_ready(world)
    assert actors(world.client("n1").put(b"key", b"value").ctx) == actors(first)


def test_copy_of_a_running_node_is_rebuilt_without_another_restart():
    world = cluster()
    ledger, copy = Ledger(world), world.take_image("n1")
    ledger.write(b"lost")
    world.timeline.run(REPORT_SECONDS)
    copy.stamped = "a copy"
    world.roll_back("n1", copy)
    world.timeline.run(3)
    await_ready(world)
    assert events(world, "n1", "rolled_back")
    assert not events(world, "n1", "restarting")


def test_image_of_a_directory_that_was_replaced_since_is_rebuilt():
    world = cluster()
    ledger, image = Ledger(world), world.take_image("n1")
    world.skip_directory_wait()
    world.roll_back("n1", MemoryDisk())
    await_ready(world)
    ledger.write(b"lost")
    world.roll_back("n1", image)
    await_ready(world)
    assert events(world, "n1", "rolled_back")
    ledger.check("n1")


@pytest.mark.parametrize("sync", ["batch", "interval", "none"])
def test_power_failures_start_no_rebuild(sync):
    world = cluster(sync=sync)
    for _ in range(2):
        Ledger(world).write(b"value", keyspaces=["default"])
        world.timeline.run(REPORT_SECONDS)
        world.lose_power("n1")
        world.start("n1")
        await_ready(world)
    assert not world.processes["n1"].assembly.handshake.rebuilt_in


def test_verify_reports_a_log_that_ends_before_the_clean_stop():
    world = cluster()
    Ledger(world).write(b"value")
    stop(world, "n1")
    disk = world.processes["n1"].disk
    damage_file(disk, newest_segment(disk), "cut half")
    reports = list(verify_directory(disk, TOOLS))
    (damage,) = (each for report in reports for each in report.damage)
    assert "but it had reached LSN" in damage.what
    assert can_start(reports)


@pytest.mark.parametrize(("seed", "apart_seconds"), [(1, 0.2), (2, 0.2), (3, 3.5)])
def test_cluster_starts_from_images_of_different_ages(seed, apart_seconds):
    world = cluster(seed)
    ledger, images = Ledger(world), {}
    ledger.write(b"before the images")
    oldest = dict(ledger.allowed)
    for name in Random(seed).sample(world.names, 3):
        images[name] = world.take_image(name)
        ledger.write(b"after the image of %b" % name.encode(), via="n2")
        oldest = {key: values + ledger.allowed[key] for key, values in oldest.items()}
        world.timeline.run(apart_seconds)
    for name in world.names:
        world.kill(name)
    for name, image in images.items():
        world.roll_back(name, image)
    world.timeline.run(5)
    await_ready(world)
    if world.topology.lost_groups:
        # The newest image has revealed that both others lack writes.
        world.change_members("admin.accept_loss", {})
        world.timeline.run(8)
    ledger.allowed = oldest
    ledger.check("n1")


def diverge(world, *, lost_writes, new_writes):
    """Let n1, which is rolled back, and the lagging n3 form a majority without n2. Return the lost keys."""
    image = world.take_image("n1")
    world.kill("n3")
    world.timeline.run(4)
    keys = [b"lost %d" % number for number in range(lost_writes)]
    for key in keys:
        world.client("n1", keyspace="ledger").put(key, b"paid")
    world.timeline.run(1)
    world.kill("n2")
    world.roll_back("n1", image)
    world.start("n3")
    world.timeline.run(5)
    for number in range(new_writes):
        world.client("n3", keyspace="ledger").put(b"new %d" % number, b"value")
    world.start("n2")
    return keys


@pytest.mark.parametrize(("seed", "lost_writes", "new_writes"), [(1, 8, 30), (2, 30, 8), (3, 8, 30)])
def test_node_with_the_only_good_data_stops_and_its_data_can_be_saved(seed, lost_writes, new_writes):
    world = cluster(seed)
    keys = diverge(world, lost_writes=lost_writes, new_writes=new_writes)
    world.timeline.run(20, until=lambda: bool(events(world, "n2", "fatal")))
    (fatal,) = events(world, "n2", "fatal")
    assert "Keep its data directory" in fatal["error"]
    assert "--cl one --node n2" in fatal["error"]

    world.timeline.run(10)
    assert world.client("n1", keyspace="ledger").get(b"new 0").values == [b"value"]
    assert world.processes["n1"].node.is_ready()
    assert world.processes["n2"].node.unready_reasons()["not_accepted"] == fatal["error"]
    with pytest.raises(ShuttingDown, match="Keep its data directory"):
        world.client("n2").put(b"key", b"value")
    _, rows = back_up(world, allows_stale=True, node="n2")
    assert [row[0] for row in rows["ledger"]] == sorted(keys)

    world.skip_directory_wait()
    world.roll_back("n2", MemoryDisk())
    await_ready(world)
    assert world.client("n2", keyspace="ledger").get(b"new 0").values == [b"value"]


@pytest.mark.kvbus(mode="sim")
def test_fixture_rolls_a_node_back(kvbus_cluster):
    with pytest.raises(ConfigError, match="has no snapshot"):
        kvbus_cluster.roll_back("n1")
    kvbus_cluster.snapshot("n1")
    kvbus_cluster.client("n1").put("key", "value")
    kvbus_cluster.sleep(2)
    kvbus_cluster.roll_back("n1")
    kvbus_cluster.wait_converged()
    assert events(kvbus_cluster.world, "n1", "rolled_back")
    assert kvbus_cluster.client("n1").get("key").values == [b"value"]


@pytest.mark.kvbus(mode="sim", seed=1, keyspaces={"bank": "cp"})
def test_wait_converged_waits_for_the_rebuild_of_a_rolled_back_node(kvbus_cluster):
    kvbus_cluster.snapshot("n3")
    kvbus_cluster.client("n1").put("key", "value", keyspace="bank")
    kvbus_cluster.sleep(5)
    with kvbus_cluster.partition("n3 | n1,n2"):
        kvbus_cluster.roll_back("n3")
        kvbus_cluster.sleep(3)
    kvbus_cluster.wait_converged()

    kvbus_cluster.kill("n1")
    kvbus_cluster.kill("n2")
    assert kvbus_cluster.client("n3").get("key", keyspace="bank", stale=True).value == b"value"


def test_backup_of_an_unknown_node_is_refused():
    with pytest.raises(BadRequest, match="there are: n1, n2, n3"):
        back_up(cluster(), allows_stale=True, node="n9")
