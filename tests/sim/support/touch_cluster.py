"""A simulated cluster with a keyspace of each kind that serves ``touch``."""

from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world

KEYSPACES = {
    "default": Keyspace(name="default"),
    "newest": Keyspace(name="newest", conflicts="newest"),
    "bank": Keyspace(name="bank", mode="cp"),
}


def cluster(nodes=3, **settings):
    return settled_world(nodes, seed=1, partitions=4, keyspaces=KEYSPACES, run_seconds=4, **settings)
