"""A simulated cluster with keyspaces that support transactions."""

from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world

KEYSPACES = {
    "default": Keyspace(name="default", mode="cp", placement="tags"),
    "one": Keyspace(name="one", mode="cp", placement="one"),
    "keys": Keyspace(name="keys", mode="cp"),
    "ap": Keyspace(name="ap", placement="tags"),
}


def cluster(keyspaces=KEYSPACES):
    return settled_world(3, seed=1, partitions=4, raft_groups=1, keyspaces=keyspaces, run_seconds=4)


def leader(world):
    return next(
        name for name, each in world.processes.items() if each.is_up and each.node.modes["cp"].groups[0].leader_state
    )
