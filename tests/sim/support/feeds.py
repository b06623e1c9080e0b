"""A consumer of a change feed in a simulated cluster."""

import pytest

from kvbus import HistoryLost
from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster

HISTORY_MS = 60_000


def cluster_with_history(nodes=3, **settings):
    settings = {"mode": "cp", "placement": "tags", "history_ms": HISTORY_MS, **settings}
    return SimulatedCluster(nodes, {"default": Keyspace(name="default", **settings)})


class Consumer:
    """Starts at the present, and opens a new feed from its cursor for each read."""

    def __init__(self, cluster, prefix="", keyspace="default"):
        self.cluster, self.prefix, self.keyspace = cluster, prefix, keyspace
        with cluster.client(keyspace=keyspace, deadline_ms=20_000) as client:
            changes, self.cursor = next(client.changes(prefix))
        assert changes == []

    def batches(self, seconds=1):
        """Return the changes of each batch that has any, until none has come for ``seconds``."""
        batches, quiet_since = [], self.cluster.now()
        with self.cluster.client(keyspace=self.keyspace) as client:
            for changes, cursor in client.changes(self.prefix, self.cursor):
                self.cursor = cursor
                if changes:
                    batches, quiet_since = [*batches, changes], self.cluster.now()
                elif self.cluster.now() >= quiet_since + seconds:
                    break
        return batches

    def read(self, seconds=1):
        return [(change.key, change.value) for batch in self.batches(seconds) for change in batch]

    def loss(self):
        with pytest.raises(HistoryLost, match="start without a cursor") as raised:
            self.read()
        return raised.value.details["cause"]


def history_keys(world, name):
    """Return the keys of a node's history records and markers, in all keyspaces."""
    pairs = world.processes[name].engine.scan(b"", b"\xff" * 8)
    return [key for key, record in pairs if record and key[4] & 0x80 and key[6] == 0xFF]


def set_history(cluster, history_ms, name="default"):
    with cluster.client() as client:
        client.admin("keyspace", {"name": name, "history_ms": history_ms})
    cluster.sleep(1)
