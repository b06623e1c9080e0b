"""The partitions and topology epochs for which a node counts as a replica."""

from dataclasses import replace

from kvbus.core.keyspace import Keyspace
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import (
    add_member,
    finish_moves,
    force_remove_members,
    partitions_to_copy,
    transfer_ownership,
)
from kvbus.core.topology.losses import Losses
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.replica.ownership import Ownership
from tests.unit.core.members import member

N4 = NodeIndex(3)


def grown() -> Topology:
    """Return a topology in which n4 is the target for partitions of the three other nodes."""
    topology = Topology.first(members=[member(f"n{i + 1}") for i in range(3)], partitions=16, replicas=3)
    topology.update(add_member(topology.state, member("n4"), "v4"))
    return topology


def is_fenced(node: Ownership, partition: int, epoch: int) -> bool:
    """Return whether a partition is fenced, and check that gets and puts agree with scans."""
    key = Keyspace(name="default").engine_head(partition) + b"key"
    assert node.fenced_keys([key], epoch) == ([0] if node.is_any_fenced([partition], epoch) else [])
    return node.is_any_fenced([partition], epoch)


def test_target_does_not_count_until_it_has_the_previous_owners_data() -> None:
    topology = grown()
    target, partition = Ownership(N4, topology), partitions_to_copy(topology.state, N4)[0]
    topology.update(transfer_ownership(topology.state, N4, [partition]))
    source = topology.state.moves[partition].source
    target.apply_topology()
    assert target.pending_takeovers == {partition: source}
    assert is_fenced(target, partition, topology.epoch)
    target.finish_takeover(partition)
    assert not is_fenced(target, partition, topology.epoch)
    topology.update(finish_moves(topology.state, N4, [partition]))
    target.apply_topology()
    assert not is_fenced(target, partition, topology.epoch)


def test_only_unmoved_replicas_count_for_requests_from_before_a_move() -> None:
    topology = grown()
    nodes = [Ownership(NodeIndex(i), topology) for i in range(4)]
    before, partition = topology.epoch, partitions_to_copy(topology.state, N4)[0]
    topology.update(transfer_ownership(topology.state, N4, [partition]))
    source = topology.state.moves[partition].source
    for node in nodes:
        node.apply_topology()
    nodes[N4].finish_takeover(partition)
    refusing = [i for i, node in enumerate(nodes) if is_fenced(node, partition, before)]
    assert refusing == [source, N4]
    other = next(each for each in range(16) if each != partition)
    assert not is_fenced(nodes[0], other, before)


def test_no_replica_counts_for_unknown_epochs_or_those_before_a_force_remove() -> None:
    topology = grown()
    node, before = Ownership(NodeIndex(0), topology), topology.epoch
    assert is_fenced(node, 0, before + 1)
    topology.update(force_remove_members(topology.state, "n2"))
    topology.update(transfer_ownership(topology.state, N4, partitions_to_copy(topology.state, N4)[:1]))
    node.apply_topology()
    assert node.is_any_fenced(range(16), before)
    assert not is_fenced(node, 0, topology.epoch)


def test_replica_rejects_requests_from_older_epochs_after_a_restart() -> None:
    topology = grown()
    assert is_fenced(Ownership(NodeIndex(0), topology), 0, topology.epoch - 1)


def moved() -> tuple[Topology, Ownership, int]:
    """Return a topology in which n4 has just become the owner of a partition, n4's ownership, and that partition."""
    topology = grown()
    target, partition = Ownership(N4, topology), partitions_to_copy(topology.state, N4)[0]
    topology.update(transfer_ownership(topology.state, N4, [partition]))
    target.apply_topology()
    return topology, target, partition


def test_unfinished_takeover_is_still_fenced_after_a_restart() -> None:
    topology, _, partition = moved()
    assert is_fenced(Ownership(N4, topology), partition, topology.epoch)


def test_finished_takeover_counts_from_the_epoch_of_its_move_on() -> None:
    topology, target, partition = moved()
    target.finish_takeover(partition)
    moved_in = topology.epoch
    topology.update(topology.state.next())
    target.apply_topology()
    assert [is_fenced(target, partition, moved_in + step) for step in (-1, 0, 1, 2)] == [True, False, False, True]


def test_finished_takeover_does_not_count_for_a_later_move_of_the_same_partition() -> None:
    topology, target, partition = moved()
    target.finish_takeover(partition)
    later_move = topology.state.moves[partition]._replace(epoch=topology.epoch + 2)
    topology.update(replace(topology.state, epoch=later_move.epoch, moves={partition: later_move}))
    target.apply_topology()
    assert is_fenced(target, partition, topology.epoch)


def test_replica_that_loses_a_partition_again_does_not_count_for_the_epoch_in_which_it_owned_it() -> None:
    topology, target, partition = moved()
    target.finish_takeover(partition)
    topology.update(replace(grown().state, epoch=topology.epoch + 1))
    target.apply_topology()
    assert is_fenced(target, partition, topology.epoch - 1)


def test_lost_partition_does_not_count_for_a_coordinator_that_lacks_the_record() -> None:
    topology = grown()
    node, before = Ownership(NodeIndex(0), topology), topology.epoch
    topology.update(replace(topology.state.next(), losses=Losses(weakened=frozenset({3}), epoch=before + 1)))
    topology.update(topology.state.next())
    node.apply_topology()
    assert [is_fenced(node, 3, before), is_fenced(node, 3, before + 1), is_fenced(node, 4, before)] == [
        True,
        False,
        False,
    ]
