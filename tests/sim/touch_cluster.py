"""A simulated cluster whose members may run a release without ``touch``."""

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.old_members import run_old_version
from tests.sim.worlds import settled_world

KEYSPACES = {
    "default": Keyspace(name="default"),
    "newest": Keyspace(name="newest", conflicts="newest"),
    "bank": Keyspace(name="bank", mode="cp"),
}


def cluster(nodes=3, **settings):
    return settled_world(nodes, seed=1, partitions=4, keyspaces=KEYSPACES, run_seconds=4, **settings)


@pytest.fixture
def old(monkeypatch):
    """Return the set of nodes that announce the features of the previous release at their next start."""
    return run_old_version(monkeypatch, features=("incr",))


def restart(world, *names):
    for name in names:
        world.kill(name)
        world.start(name)
    world.timeline.run(5)
