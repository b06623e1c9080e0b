"""The cost of a join. The existing nodes send the new node's share of the data once."""

from typing import Any

import pytest

from kvbus.sim.world import World
from tests.sim.support.worlds import settled_world

KEYS = 1200


def with_keys(seed: int) -> World:
    """Return a cluster of three nodes that all store the same keys."""
    world = settled_world(3, seed=seed, partitions=16)
    client = world.open_plain_client("n1")
    world.timeline.run(1)
    replies: list[Any] = []
    for i in range(KEYS):
        fields = {"op": "put", "key": b"%d" % i, "value": b"v", "w": 3, "deadline_ms": 5000}
        client.ask(fields, replies.append, patience=8.0)
    world.timeline.run(8)
    assert [reply["ok"] for reply in replies] == [True] * KEYS
    return world


@pytest.mark.parametrize("seed", range(1, 4))
def test_partition_can_move_back_while_its_old_replica_is_being_removed(seed: int) -> None:
    world = with_keys(seed)
    world.join("n4")
    world.timeline.run(60, until=lambda: len(world.members()) == 4 and not world.is_rebalancing())
    world.change_members("admin.leave", {"name": "n2"})
    world.timeline.run(60, until=lambda: len(world.members()) == 3 and not world.is_rebalancing())
    assert not world.is_rebalancing()


@pytest.mark.parametrize("seed", range(3))
def test_each_record_of_a_partition_that_moves_is_sent_once(seed: int) -> None:
    world = with_keys(seed)
    sent = {name: process.metrics.merkle_keys_repaired_total for name, process in world.processes.items()}
    world.join("n4")
    world.timeline.run(60, until=lambda: len(world.members()) == 4 and not world.is_rebalancing())
    world.timeline.run(10)
    assert not world.is_rebalancing()
    for name, process in world.processes.items():
        sent[name] = process.metrics.merkle_keys_repaired_total - sent.get(name, 0)
    assert sent.pop("n4") == 0
    assert KEYS / 2 < sum(sent.values()) < KEYS
