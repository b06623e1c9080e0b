"""Founders that start without their volumes never found a second cluster."""

import pytest

from kvbus.ports.disk import NEW_CLUSTER_NAME
from tests.sim.operated_cluster import OperatedCluster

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
