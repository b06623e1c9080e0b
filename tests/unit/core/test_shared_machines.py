"""A cluster is not founded or joined with replicas that share a machine, if one rack per machine would avoid that."""

import pytest

from kvbus.core.topology import Member, Topology
from kvbus.core.topology.changes import add_member
from kvbus.core.topology.shared_machines import check_new_member, find_needless_sharing
from kvbus.errors import BadRequest


def member(name, *, has_rack=False):
    """Return a member on the host that the first letter of its name stands for. ``l`` is the loopback address."""
    host = "localhost" if name[0] == "l" else name[0]
    return Member(name=name, client=f"tcp://{host}:1", peer=name, gossip=name, rack=name[0] if has_rack else "r1")


def cluster(names, *, has_racks=False, copysets=False):
    members = [member(name, has_rack=has_racks) for name in names.split()]
    return Topology.first(members=members, partitions=64, replicas=3, copysets=copysets).state


@pytest.mark.parametrize("copysets", [False, True])
@pytest.mark.parametrize(
    ("names", "has_racks", "is_refused"),
    [
        ("a1 a2 b1 b2 c1 c2", False, True),
        ("a1 a2 b1 c1", False, True),
        ("a1 a2 b1 b2 c1 c2", True, False),
        ("a1 b1 c1 d1", False, False),
        ("a1 a2 b1 b2", False, False),
        ("a1 a2 a3", False, False),
        ("l1 l2 l3 l4", False, False),
    ],
)
def test_sharing_is_needless_only_with_enough_machines(names, has_racks, is_refused, copysets):
    problem = find_needless_sharing(cluster(names, has_racks=has_racks, copysets=copysets))
    assert (problem is not None) == is_refused


def test_join_with_which_replicas_begin_to_share_a_machine_is_refused():
    before = cluster("a1 b1 c1")
    with pytest.raises(BadRequest, match=r"several replicas on host a, .* its own \[node\] rack"):
        check_new_member(before, add_member(before, member("a2"), "voter"))


@pytest.mark.parametrize(
    ("before", "joining"),
    [
        (cluster("a1 b1 c1"), member("d1")),
        (cluster("a1 b1 c1", has_racks=True), member("a2", has_rack=True)),
        (cluster("a1 b1"), member("a2")),
        (cluster("a1 a2 b1 c1"), member("b2")),
        (cluster("a1 b1 c1 d1"), Member(name="d1", client="tcp://a:2", peer="d1", gossip="d1")),
    ],
    ids=["own machine", "racks", "too few machines", "shared already", "a member returns"],
)
def test_other_joins_are_accepted(before, joining):
    assert check_new_member(before, add_member(before, joining, "voter")) is None
