"""Replacing disks one after another is no loss, even while a member that shares no partition with them is down."""

import pytest

from tests.sim.support.operated_cluster import OperatedCluster


@pytest.mark.parametrize("uses_join", [False, True])
def test_each_disk_can_be_replaced_as_soon_as_the_previous_node_is_ready(uses_join):
    cluster = OperatedCluster(6, {"default": "ap"}, partitions=2, copysets=True)
    cluster.await_ready()
    assert not cluster.write()
    cluster.world.kill("n3")
    for name in ("n4", "n5", "n6"):
        if uses_join and name == "n6":
            cluster.world.kill(name)
            cluster.world.skip_directory_wait()
            cluster.world.join(name, via="n1")
        else:
            cluster.start_empty(name)
        cluster.await_ready([name])
    cluster.world.start("n3")
    cluster.run(5)
    assert (cluster.read("default"), cluster.report.epoch) == ((0, 0), 0)
