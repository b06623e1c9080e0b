"""A rebalance finishes and transfers all data while the moving partitions are written continuously."""

from itertools import count
from typing import Any

import pytest

from kvbus.consensus import log
from kvbus.core.keyspace import Keyspace
from kvbus.testing.convergence import digests_converged
from kvbus_modes.ap.repair import merkle_trees
from kvbus_modes.ap.replica import tree_changes
from kvbus_modes.cp.raft import snapshots
from kvbus_modes.cp.rebalancing.target import TransferTarget
from tests.sim.support.worlds import settled_world


@pytest.fixture(autouse=True)
def few_keys_take_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle_trees, "_SLICE_KEYS", 16)
    monkeypatch.setattr(snapshots, "_PART_KEYS", 8)
    monkeypatch.setattr(log, "_MIN_TRIM_ENTRIES", 1)


def join_under_writes(mode: str, nodes: int) -> None:
    spaces = {"default": Keyspace(name="default", mode=mode, n=nodes)}
    world = settled_world(
        nodes, seed=1, replicas=nodes, keyspaces=spaces, partitions=2, raft_groups=2, repair_cpu_share=0.1
    )
    client, values = world.client("n1"), {b"%d" % number: b"" for number in range(300)}
    client.put_many(values)
    world.timeline.run(1)
    added, end = f"n{nodes + 1}", world.timeline.now + 15
    world.join(added)
    for turn in count():
        fresh = {b"%d" % ((8 * turn + number) % 300): b"%d" % turn for number in range(8)}
        # A sole replica briefly rejects writes during its takeover.
        for key, reply in zip(fresh, client.put_many(fresh, raise_on_error=False), strict=True):
            if isinstance(reply, Exception):
                values.pop(key, None)
            else:
                values[key] = fresh[key]
        world.timeline.run(0.03)
        assert world.timeline.now < end
        target = world.processes.get(added)
        if target and target.is_up and any(target.index in owners for owners in target.node.topology.owners):
            break
    world.timeline.run(5, until=lambda: not world.is_rebalancing())
    found = world.client(added).get_many(values)
    assert [key for key, got in zip(values, found, strict=True) if values[key] not in getattr(got, "values", [])] == []


@pytest.mark.parametrize(("mode", "nodes"), [("ap", 1), ("ap", 3), ("cp", 1), ("cp", 3)])
def test_rebalance_finishes_when_writes_outpace_the_copy(mode: str, nodes: int) -> None:
    join_under_writes(mode, nodes)


def test_replicas_are_compared_if_the_source_has_lost_its_list_of_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_changes, "_MAX_LISTED_KEYS", 2)
    join_under_writes("ap", 1)


@pytest.mark.parametrize("by_snapshot", [True, False])
def test_cp_target_requests_data_again_that_its_full_disk_rejected(
    monkeypatch: pytest.MonkeyPatch, by_snapshot: bool
) -> None:
    monkeypatch.setattr(log, "_MIN_TRIM_ENTRIES", 1 if by_snapshot else 1000)
    world = settled_world(
        3, seed=1, keyspaces={"default": Keyspace(name="default", mode="cp")}, partitions=2, raft_groups=2
    )
    world.client("n1").put_many({b"%d" % number: bytes(100) for number in range(300)})
    world.timeline.run(1)
    take, taken = TransferTarget.handle_response, count()

    def fill_disk(transfer_target: TransferTarget, *given: Any) -> None:
        take(transfer_target, *given)
        if next(taken) == (3 if by_snapshot else 0):
            world.processes["n4"].disk.capacity_bytes = 0

    monkeypatch.setattr(TransferTarget, "handle_response", fill_disk)
    world.join("n4")
    world.timeline.run(5)
    assert world.processes["n4"].is_read_only
    world.processes["n4"].disk.capacity_bytes = None
    world.timeline.run(30, until=lambda: not world.is_rebalancing())
    assert not world.is_rebalancing()
    assert digests_converged(world.digests("default")).ok
