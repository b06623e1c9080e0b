"""A Raft group that continues from copied data directories raises its revisions once, and needs no consent."""

from dataclasses import replace

import pytest

from kvbus import Conflict
from kvbus.core.backup.revisions import next_rev_base
from kvbus.identity.node_file import IdentityFile
from tests.sim.support.feeds import Consumer, cluster_with_history
from tests.sim.support.operated_cluster import OperatedCluster


def started(count):
    cluster = OperatedCluster(count, {"default": "cp"}, replicas=count, partitions=2)
    cluster.await_ready()
    assert not cluster.write()
    return cluster


def copies_of(cluster, names):
    """Stop the nodes, and return copies of their directories."""
    for name in names:
        cluster.stop(name)
    copies = {name: cluster.world.take_image(name) for name in names}
    for disk in copies.values():
        disk.stamped = f"copied at {cluster.world.timeline.now}"
    return copies


def start_from(cluster, copies):
    for name, disk in copies.items():
        cluster.mount(name, disk.kill())


def restart(cluster, names):
    for name in names:
        cluster.stop(name)
    for name in names:
        cluster.world.start(name)


def revision(cluster):
    cluster.run(3)
    cluster.await_ready()
    with cluster.world.client("n1") as client:
        return client.get("key/0").rev


@pytest.mark.parametrize("is_beyond_the_clock", [False, True])
@pytest.mark.parametrize("count", [1, 3])
def test_restored_copies_repeat_no_revision_however_often_they_are_restored(count, is_beyond_the_clock):
    cluster = started(count)
    if is_beyond_the_clock:
        now_ms = cluster.world.processes["n1"].clock.wall_ms()
        restored_twice = next_rev_base(next_rev_base(0, now_ms, now_ms), now_ms, now_ms)
        cluster.world.change_members("admin.keyspace", {"name": "default", "rev_base": restored_twice})
        cluster.run(5)
    names = cluster.up()
    copies, highest = copies_of(cluster, names), 0
    restart(cluster, names)
    for _ in range(3):
        assert revision(cluster) > highest
        with cluster.world.client("n1") as client:
            with pytest.raises(Conflict):
                client.cas("key/0", "stale", rev=highest)
            highest = max(client.put("key/0", "undone").rev for _ in range(20))
        start_from(cluster, copies)
    assert (cluster.alarms(), cluster.world.topology.state.losses.epoch) == ([], 0)


def test_feed_from_before_the_restore_of_a_copy_reports_its_lost_history():
    with cluster_with_history(1, n=1, r=1, w=1) as cluster:
        consumer, copy = Consumer(cluster), cluster.world.take_image("n1")
        cluster.client().put("undone", "1")
        assert consumer.read() == [(b"undone", b"1")]
        copy.stamped = "a copy"
        cluster.world.roll_back("n1", copy)
        cluster.sleep(20)
        cluster.client().put_many({"skipped": "1"})
        cluster.client().put("later", "1")
        assert consumer.loss()


@pytest.mark.parametrize("count", [1, 3])
def test_restart_directly_after_a_move_leaves_the_revisions_alone(count):
    cluster = started(count)
    names, before = cluster.up(), revision(cluster)
    start_from(cluster, copies_of(cluster, names))
    assert cluster.wait(lambda: not cluster.unready(), step=0.01)
    with cluster.world.client("n1") as client:
        moved = client.get("key/0").rev
    restart(cluster, names)
    assert revision(cluster) == moved > before
    identities = [process.directory.identity for process in cluster.world.processes.values()]
    assert not any(each.copy_of or each.has_copied_logs for each in identities)


def test_copies_that_restart_before_their_group_is_complete_still_raise_the_revisions():
    cluster = started(3)
    before = revision(cluster)
    cluster.stop("n3")
    start_from(cluster, copies_of(cluster, ["n1", "n2"]))
    assert cluster.wait(lambda: not any(each.directory.identity.copy_of for each in cluster.world.processes.values()))
    restart(cluster, ["n1", "n2"])
    cluster.world.start("n3")
    assert revision(cluster) > before


def test_moving_one_node_at_a_time_leaves_the_revisions_alone():
    cluster = started(3)
    before = revision(cluster)
    for name in cluster.up():
        start_from(cluster, copies_of(cluster, [name]))
        assert revision(cluster) == before


def test_only_member_that_an_earlier_version_has_left_marked_as_a_copy_keeps_its_revisions():
    cluster = started(1)
    before = revision(cluster)
    cluster.stop("n1")
    file = IdentityFile(cluster.world.processes["n1"].disk, "")
    file.save(replace(file.read(), copy_of=1))
    cluster.world.start("n1")
    assert revision(cluster) == before


def test_nodes_remember_the_corrupt_ends_of_their_logs_across_a_restart():
    cluster = started(3)
    world = cluster.world
    cluster.stop("n3")
    cluster.run(3)
    world.client("n1").put("last", "precious")
    world.kill("n1")
    world.kill("n2")
    for name in ("n1", "n2"):
        (data,) = [file.data for file in world.processes[name].disk.files.values() if b"precious" in file.data]
        data[data.rfind(b"precious")] ^= 1
        world.start(name)
        cluster.run(1)
        cluster.stop(name)
    for name in world.names:
        world.start(name)
    cluster.run(10)
    assert cluster.alarms() == ["data_lost"]
