"""Data directories are wiped one at a time, as by an orchestrator that waits only for /readyz."""

import shutil
from pathlib import Path
from time import sleep
from typing import cast

import pytest

from kvbus import GetReply
from kvbus.local.launch import readiness
from tests.live.local_cluster import LocalCluster, unstarted_cluster
from tests.live.polling import wait_for

KEYS = 10_000
SPACES = ("default", "shop")
SETTINGS = '[keyspaces.default]\nmode = "ap"\n[keyspaces.shop]\nmode = "cp"\n'
# A node with a new data directory restarts once if its previous start was less than 15 seconds ago.
BETWEEN_STARTS_SECONDS, PATIENCE_SECONDS = 16.0, 60.0


def wait_until_ready(nodes: LocalCluster, name: str) -> None:
    wait_for(
        lambda: readiness(nodes.node(name).http).get("ready") is True,
        lambda: readiness(nodes.node(name).http),
        seconds=PATIENCE_SECONDS,
        pause_seconds=0.05,
    )


@pytest.mark.slow
def test_wiping_each_node_after_the_previous_is_ready_loses_no_data(tmp_path: Path) -> None:
    values = {b"%05d" % number: b"%05d" % number * 20 for number in range(KEYS)}
    with unstarted_cluster(tmp_path, settings=SETTINGS) as nodes:
        nodes.start_within({"n1": (), "n2": (), "n3": ()})
        for name in nodes.names:
            wait_until_ready(nodes, name)
        with nodes.client("n1", deadline_ms=20_000) as client:
            for space in SPACES:
                client.put_many(values.items(), keyspace=space)
        sleep(BETWEEN_STARTS_SECONDS)
        for name in nodes.names:
            nodes.kill(name)
            shutil.rmtree(nodes.data(name))
            nodes.data(name).mkdir()
            nodes.launch(name)
            wait_until_ready(nodes, name)
        for name in nodes.names:
            with nodes.client(name, deadline_ms=20_000) as client:
                for space in SPACES:
                    replies = client.get_many(values, keyspace=space, raise_on_error=True)
                    assert [cast("GetReply", reply).value for reply in replies] == list(values.values())
