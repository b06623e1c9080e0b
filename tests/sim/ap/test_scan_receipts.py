"""Scan receipts. A page spans runs of partitions with different replicas, and its receipt reports the weakest run."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from kvbus.core.placement.ring import key_hash, partition_of
from tests.sim.support.bench import Bench, Reply

KEYS = [b"key-%d" % number for number in range(200)]
LOST = (2, 3)


def filled_world(**keyspace: Any) -> Bench:
    """Return a cluster of five nodes with keys in every partition."""
    world = Bench(5, **keyspace)
    assert world.ask(0, "mput", keys=KEYS, values=KEYS, w=3)["errors"] == []
    keys_in = Counter(partition_of(key_hash("default", key), world.topology.shift) for key in KEYS)
    assert len(keys_in) == world.topology.partitions
    assert min(keys_in.values()) >= 2
    return world


def names(nodes: Sequence[int]) -> list[str]:
    return [f"n{node + 1}" for node in nodes]


def damaged_world(**keyspace: Any) -> tuple[Bench, Sequence[Sequence[int]]]:
    """Return a cluster in which two nodes are down, and the remaining replicas of each partition.

    The first and the last partition still have two replicas. Some partitions between them have only one.
    """
    world = filled_world(**keyspace)
    for node in LOST:
        world.crash(node)
    left = [[node for node in sorted(owners) if node not in LOST] for owners in world.topology.owners]
    assert len(left[0]) == len(left[-1]) == 2
    assert min(map(len, left)) == 1
    return world, left


def world_of_one_loss() -> Bench:
    """Return a cluster in which one node is down, so that every partition has two or three replicas."""
    world = filled_world()
    world.crash(LOST[0])
    return world


def scan(world: Bench, **fields: Any) -> Reply:
    """Scan through a running node and request a receipt."""
    reply = world.ask(1, "scan", receipt=True, **fields)
    assert reply["ok"], reply
    return reply


def test_page_over_many_runs_reports_the_weakest_run() -> None:
    world, left = damaged_world()
    reply = scan(world)
    assert len(reply["keys"]) == len(KEYS)
    assert (reply["degraded"], reply["acks"]) == (True, 1)
    receipt = reply["receipt"]
    assert receipt["replicas"] in [names(nodes) for nodes in left if len(nodes) == 1]
    fixed = {"mode": "ap", "node": "n2", "epoch": 1, "acks": 1, "primary": 1, "hinted": 0, "guarantee": "eventual"}
    assert {name: receipt[name] for name in fixed} == fixed


def test_page_that_ends_before_the_weak_runs_is_not_degraded() -> None:
    world, left = damaged_world()
    reply = scan(world, limit=1)
    assert "degraded" not in reply
    assert (reply["receipt"]["acks"], reply["receipt"]["replicas"]) == (2, names(left[0]))


def test_page_that_starts_after_the_weak_runs_is_not_degraded() -> None:
    world, left = damaged_world()
    weakest_last = max(partition for partition, nodes in enumerate(left) if len(nodes) == 1)
    reply = scan(world, cursor=(weakest_last + 1).to_bytes(2))
    assert 0 < len(reply["keys"]) < len(KEYS)
    assert "degraded" not in reply
    assert reply["receipt"]["acks"] == len(reply["receipt"]["replicas"]) == 2


def test_page_with_several_degraded_runs_reports_the_lowest_ack_count() -> None:
    world, _ = damaged_world(r=3)
    reply = scan(world)
    assert (reply["degraded"], reply["acks"], reply["receipt"]["acks"]) == (True, 1, 1)


def test_scan_has_the_quorum_guarantee_only_if_primaries_overlap_every_write() -> None:
    world = filled_world()
    assert scan(world, pr=2)["receipt"]["guarantee"] == "quorum"
    assert scan(world, pr=1)["receipt"]["guarantee"] == "eventual"
    assert scan(world, r=3)["receipt"]["guarantee"] == "eventual"


def test_page_is_rejected_if_one_run_cannot_meet_the_strict_quorum() -> None:
    world = world_of_one_loss()
    refused = world.ask(1, "scan", receipt=True, r=3)["error"]
    assert (refused["code"], refused["definite"], refused["required"], refused["alive"]) == ("no_quorum", True, 3, 2)
    reply = scan(world, pr=2)
    assert "degraded" not in reply
    assert (reply["receipt"]["acks"], reply["receipt"]["guarantee"]) == (2, "quorum")
