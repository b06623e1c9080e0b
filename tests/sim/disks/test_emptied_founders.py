"""Founders that start without their volumes never found a second cluster."""

import pytest

from kvbus.ports.disk import NEW_CLUSTER_NAME
from tests.sim.support.operated_cluster import OperatedCluster

FOUNDERS, KEYS = ("n1", "n2", "n3"), 12


@pytest.fixture
def cluster():
    cluster = OperatedCluster(3, {"default": "ap", "bank": "cp"})
    cluster.await_ready()
    assert not cluster.write(KEYS)
    cluster.run(2)
    return cluster


def reads(cluster):
    return [cluster.read(keyspace) for keyspace in cluster.written]


def test_all_founders_wait_for_their_volumes(cluster):
    volumes = cluster.start_empty(*FOUNDERS)
    cluster.run(10)
    assert reads(cluster) == [(0, KEYS)] * 2
    assert all("have no data" in cluster.node(name).unready_reasons()["not_accepted"] for name in FOUNDERS)
    for name in FOUNDERS:
        cluster.world.kill(name)
    for name in FOUNDERS:
        cluster.mount(name, volumes[name])
    cluster.await_ready()
    assert (reads(cluster), cluster.alarms()) == ([(0, 0)] * 2, [])


def test_waiting_founders_need_the_file_on_two_nodes_but_no_restart(cluster):
    cluster.start_empty(*FOUNDERS)
    cluster.world.processes["n1"].disk.replace(NEW_CLUSTER_NAME, b"")
    cluster.run(10)
    assert reads(cluster) == [(0, KEYS)] * 2
    cluster.world.processes["n2"].disk.replace(NEW_CLUSTER_NAME, b"")
    cluster.await_ready()
    assert not cluster.write()
    assert not any(NEW_CLUSTER_NAME in process.disk.list() for process in cluster.world.processes.values())


def test_two_founders_wait_for_the_member_that_has_its_data(cluster):
    cluster.world.kill("n3")
    cluster.start_empty("n1", "n2")
    cluster.run(10)
    assert reads(cluster) == [(0, KEYS)] * 2
    cluster.world.start("n3")
    cluster.await_ready()
    assert cluster.read("default") == (0, 0)


@pytest.mark.parametrize("gap_seconds", [0.5, 1, 1.5, 2, 3])
def test_volumes_that_return_in_quick_succession_bring_every_key_back(cluster, gap_seconds):
    cluster.stop("n1")
    volumes = cluster.start_empty("n2", "n3")
    cluster.world.start("n1")
    assert cluster.wait(lambda: cluster.report.refused)
    cluster.run(5)
    for name, volume in volumes.items():
        cluster.stop(name)
        cluster.mount(name, volume)
        cluster.run(gap_seconds)
    cluster.run(15)
    assert not cluster.admin("accept_loss")
    cluster.run(8)
    assert reads(cluster) == [(0, 0)] * 2
