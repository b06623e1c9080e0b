"""Repeated corruption of one node's tables. Every read with R = 2 must return all earlier writes with W = 2."""

from random import Random

import pytest

from kvbus.errors import ClientError
from kvbus.sim.world import World
from tests.sim.support.flushed import damage
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


_KEYS = [b"a", b"b"]


class Sets:
    """Shared sets that are updated by read-modify-write with strict quorums of 2 out of 3, and their expected
    elements.
    """

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.acknowledged: dict[bytes, set[bytes]] = {key: set() for key in _KEYS}
        self.answered = 0

    def errand(self) -> None:
        """Add an element to a set through a random node, by read-modify-write or by a blind write."""
        key, element = self.rng.choice(_KEYS), b"%d" % self.answered
        with self.world.client(self.rng.choice(self.world.names), deadline_ms=1500) as client:
            try:
                if self.rng.random() < 0.6:
                    client.put(key, element, ctx=b"", w=2)
                else:
                    found = client.get(key, r=2)
                    self.judge(key, found.values)
                    client.put(key, b",".join(dict.fromkeys([element, *elements(found.values)])), ctx=found.ctx, w=2)
            except ClientError:
                return
        self.acknowledged[key].add(element)
        self.answered += 1

    def judge(self, key: bytes, values: list[bytes]) -> None:
        assert self.acknowledged[key] <= set(elements(values))


def elements(values: list[bytes]) -> list[bytes]:
    return [element for value in values for element in value.split(b",")]


@pytest.mark.parametrize("seed", range(12))
def test_writes_acknowledged_by_two_nodes_survive_corruption_of_one(seed: int) -> None:
    rng = Random(seed)
    world = settled_world(3, seed=seed, partitions=4)
    sets = Sets(world, rng)
    for _ in range(10):
        lone = rng.choice(world.names)
        world.partition(f"{lone} | {','.join(name for name in world.names if name != lone)}")
        world.timeline.run(3.0)
        for _ in range(rng.randint(1, 4)):
            sets.errand()
        world.timeline.run(10.0)
        world.processes["n1"].run_maintenance(rng.choice(["flush", "compact"]))
        world.timeline.run(1.0)
        if any(path.startswith("table-") for path in world.processes["n1"].disk.files):
            damage(world, "n1", rng.choice([0.1, 0.3, 0.9]))
        if rng.random() < 0.8:
            world.heal()
            world.settle()
        for _ in range(rng.randint(1, 3)):
            sets.errand()
    world.heal()
    world.settle()
    for name in world.names:
        with world.client(name) as client:
            for key in _KEYS:
                sets.judge(key, client.get(key, r=2).values)
    assert sets.answered > 8
