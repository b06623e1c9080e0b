"""The partitions and topology epochs for which a node counts as a replica."""

from __future__ import annotations

from kvbus.core.topology import Topology
from kvbus.core.topology.changes import (
    add_member,
    finish_moves,
    force_remove_members,
    partitions_to_copy,
    transfer_ownership,
)
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.replica.ownership import Ownership
from tests.unit.core.members import member

N4 = NodeIndex(3)


def grown() -> Topology:
    """Return a topology in which n4 is the target for partitions of the three other nodes."""
    topology = Topology.first(members=[member(f"n{i + 1}") for i in range(3)], partitions=16, replicas=3)
    topology.update(add_member(topology.state, member("n4"), "v4"))
    return topology


def test_target_does_not_count_until_it_has_the_previous_owners_data() -> None:
    topology = grown()
    target, partition = Ownership(N4, topology), partitions_to_copy(topology.state, N4)[0]
    topology.update(transfer_ownership(topology.state, N4, [partition]))
    source = topology.state.moves[partition].source
    target.apply_topology()
    assert target.pending_takeovers == {partition: source}
    assert target.is_any_fenced([partition], topology.epoch)
    target.finish_takeover(partition)
    assert not target.is_any_fenced([partition], topology.epoch)
    topology.update(finish_moves(topology.state, N4, [partition]))
    target.apply_topology()
    assert not target.is_any_fenced([partition], topology.epoch)


def test_only_unmoved_replicas_count_for_requests_from_before_a_move() -> None:
    topology = grown()
    nodes = [Ownership(NodeIndex(i), topology) for i in range(4)]
    before, partition = topology.epoch, partitions_to_copy(topology.state, N4)[0]
    topology.update(transfer_ownership(topology.state, N4, [partition]))
    source = topology.state.moves[partition].source
    for node in nodes:
        node.apply_topology()
    nodes[N4].finish_takeover(partition)
    refusing = [i for i, node in enumerate(nodes) if node.is_any_fenced([partition], before)]
    assert refusing == [source, N4]
    other = next(each for each in range(16) if each != partition)
    assert not nodes[0].is_any_fenced([other], before)


def test_no_replica_counts_for_unknown_epochs_or_those_before_a_force_remove() -> None:
    topology = grown()
    node, before = Ownership(NodeIndex(0), topology), topology.epoch
    assert node.is_any_fenced([0], before + 1)
    topology.update(force_remove_members(topology.state, "n2"))
    topology.update(transfer_ownership(topology.state, N4, partitions_to_copy(topology.state, N4)[:1]))
    node.apply_topology()
    assert node.is_any_fenced(range(16), before)
    assert not node.is_any_fenced([0], topology.epoch)


def test_replica_rejects_requests_from_older_epochs_after_a_restart() -> None:
    topology = grown()
    assert Ownership(NodeIndex(0), topology).is_any_fenced([0], topology.epoch - 1)
