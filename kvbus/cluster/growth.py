"""The check before a replica is added to a partition: a quorum never grows beyond the members that work.

An added replica can raise the quorum size, and it does not count until it has caught up. The partition's current
members must therefore be able to form the larger quorum on their own.
"""

from collections.abc import Mapping

from kvbus.cluster.force_remove import Report
from kvbus.core.quorum import majority, mask_of
from kvbus.core.topology import Topology
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex, NodeMask


def adds_replica(document: Document, partition: int) -> bool:
    """Return whether the next move of a partition adds a replica, instead of replacing an owner."""
    return all(owner in document.goal[partition] for owner in document.owners[partition])


def keeps_quorums(
    topology: Topology,
    partition: int,
    target: NodeIndex,
    current_peers: NodeMask,
    reports: Mapping[NodeIndex, Report],
    *,
    has_raft_groups: bool,
) -> bool:
    """Return whether the partition's quorums can still be met when ``target`` becomes an owner.

    ``current_peers`` are connected, are not slow and have stored the topology. They work unless their ``reports`` say
    otherwise.
    """
    if not adds_replica(topology.state, partition):
        return True
    working = current_peers & ~mask_of([peer for peer, report in reports.items() if report.is_rebuilding])
    replicas = topology.groups[topology.group_of[partition]]
    quorums = [replicas.mask, replicas.dc_masks.get(topology.members[target].dc, 0)]
    # A Raft group has the owners of its first partition.
    if has_raft_groups and topology.raft_group_of[partition] == partition:
        # Neither a learner nor a member with a full disk helps to commit entries.
        working &= ~mask_of([peer for peer, each in reports.items() if each.is_full or partition not in each.groups])
        # A member that another one cannot reach promptly may be cut off from the leader.
        for peer in [peer for peer in topology.raft_voters[partition] if working >> peer & 1 and peer in reports]:
            working &= ~reports[peer].unreachable
        quorums.append(mask_of(topology.raft_voters[partition]))
    return all((working & each).bit_count() >= min(each.bit_count(), majority(each | 1 << target)) for each in quorums)
