"""A simulated cluster with known keys in both modes, for tests of membership changes."""

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from tests.sim.support.node_requests import order
from tests.sim.support.worlds import settled_world

SPACES = {
    "default": Keyspace(name="default", n=3, r=2, w=2),
    "agreed": Keyspace(name="agreed", mode="cp", n=3, r=2, w=2),
}
KEYS = [b"k%d" % number for number in range(20)]


def world_of(nodes: int, seed: int) -> World:
    return settled_world(nodes, seed=seed, keyspaces=SPACES, partitions=8, raft_groups=4)


def write(world: World, near: str, value: bytes) -> None:
    for keyspace in SPACES:
        client = world.client(near, keyspace=keyspace)
        for key in KEYS:
            client.put(key, value)
        client.close()


def missing(world: World, near: str, value: bytes) -> list[tuple[str, bytes]]:
    """Return the keyspace and key of each read through ``near`` that does not return ``value``."""
    found: list[tuple[str, bytes]] = []
    for keyspace in SPACES:
        client = world.client(near, keyspace=keyspace)
        found += [(keyspace, key) for key in KEYS if client.get(key).values != [value]]
        client.close()
    return found


def end_moves(world: World) -> None:
    world.timeline.run(120, until=lambda: not world.is_rebalancing() and not world.leaving())
    assert not world.is_rebalancing()
    assert not world.leaving()


def changed_before(nodes: int, seed: int) -> World:
    world = world_of(nodes, seed)
    order(world, "n1", "weigh", name="n1", weight=1.001)
    end_moves(world)
    write(world, "n1", b"1")
    return world
