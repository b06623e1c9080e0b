"""A partition gains a replica only while its quorum can still be met."""

from dataclasses import replace

import pytest

from kvbus.cluster.force_remove import ReplicaState, Report
from kvbus.cluster.growth import keeps_quorums
from kvbus.core.quorum import mask_of
from kvbus.core.topology import Topology
from tests.unit.core.members import member

TARGET = 3
HEALTHY = Report(2, False, {0: ReplicaState(*[1] * len(ReplicaState._fields))})


@pytest.mark.parametrize(
    ("report", "has_raft_groups", "may_grow"),
    [
        (HEALTHY, True, True),
        (None, False, False),
        (HEALTHY._replace(is_rebuilding=True), False, False),
        (HEALTHY._replace(is_full=True), False, True),
        (HEALTHY._replace(is_full=True), True, False),
        (HEALTHY._replace(groups={}), True, False),
        (HEALTHY._replace(unreachable=mask_of([0])), True, False),
    ],
)
def test_replica_is_added_only_if_the_working_owners_form_the_larger_quorum(report, has_raft_groups, may_grow):
    """A fourth replica raises the quorum from two to three. ``report`` is the third owner's, or None if it is down."""
    topology = Topology.first(members=[member(f"n{i + 1}") for i in range(4)], partitions=1, replicas=3)
    topology.update(replace(topology.state, epoch=2, owners=((0, 1, 2),), goal=((0, 1, 2, TARGET),)))
    reports = {0: HEALTHY, 1: HEALTHY} | ({2: report} if report else {})
    peers = mask_of([*reports, TARGET])
    assert keeps_quorums(topology, 0, TARGET, peers, reports, has_raft_groups=has_raft_groups) is may_grow
