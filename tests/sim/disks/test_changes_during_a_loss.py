"""No change of the topology keeps the volumes of lost data from returning."""

from tests.sim.support.lost_data_commands import ONLY_AP, OWNERS, Cluster


def lose_volumes(cluster):
    volumes = cluster.start_empty(*OWNERS)
    assert cluster.wait(lambda: cluster.report.is_data_lost)
    cluster.await_ready()
    return volumes


def return_volumes(cluster, volumes):
    for name, volume in volumes.items():
        cluster.mount(name, volume)
        cluster.await_ready([name])
    cluster.accept_loss()
    assert cluster.read("default") == (0, 0)


def test_only_the_changes_that_would_strand_a_volume_are_refused():
    cluster = Cluster(ONLY_AP)
    volumes = lose_volumes(cluster)
    assert "the volume of n5 could not return" in cluster.admin("leave", name="n1,n5")["message"]
    assert "data of default is lost" in str(cluster.switch("default"))
    assert not cluster.admin("leave", name="n5", preview=True)
    assert not cluster.admin("keyspace", name="carts")
    assert not cluster.admin("leave", name="n1")
    return_volumes(cluster, volumes)
    cluster.await_rebalance()
    assert cluster.switch("default") is None
    assert cluster.read("default") == (0, 0)


def test_decommission_that_has_begun_waits_for_the_volume():
    cluster = Cluster(ONLY_AP)
    for name in OWNERS:
        cluster.world.kill(name)
    assert not cluster.admin("leave", name="n6")
    volumes = lose_volumes(cluster)
    assert not cluster.admin("leave", name="n6"), "the command can be repeated"
    cluster.run(10)
    assert (cluster.world.is_rebalancing(), cluster.world.leaving()) == (False, ["n6"])
    return_volumes(cluster, volumes)
    cluster.await_rebalance()
    assert "n6" not in cluster.world.members()


def test_keyspace_in_one_partition_is_switched_unless_that_partition_is_lost():
    cluster = Cluster(ONLY_AP)
    for name in (names := ["a", "b", "c", "d"]):
        assert not cluster.admin("keyspace", name=name, placement="one")
    by_loss = {OWNERS[0] in cluster.world.owners(name, b""): name for name in names}
    lose_volumes(cluster)
    assert "is lost" in str(cluster.switch(by_loss[True]))
    assert cluster.switch(by_loss[False]) is None
