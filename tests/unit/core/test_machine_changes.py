"""Changes of whole machines: their placement, their cost, and the spread of leaders and coordinators."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from kvbus.client.machine.coordinators import Coordinators
from kvbus.client.machine.routing import RoutingTable
from kvbus.cluster.gossip import Gossip
from kvbus.core.topology import Member, Topology, changes
from kvbus.core.topology.document import Entry
from kvbus.errors import BadRequest
from kvbus.wire.gossip_frames import Digest


def nodes(machines, per_machine):
    return [
        Member(name=f"{rack}-{n}", rack=rack, client=f"tcp://{rack}:{n}", peer="p", gossip="g")
        for rack in machines
        for n in range(1, per_machine + 1)
    ]


def names(machines, per_machine):
    return ",".join(each.name for each in nodes(machines, per_machine))


def created(machines, per_machine, raft_groups=32):
    members = nodes(machines, per_machine)
    return Topology.first(members=members, partitions=128, replicas=3, raft_groups=raft_groups, copysets=True)


def check_like_a_new_cluster(before, after, new):
    """Check the plan of a change between three and four machines."""
    assert len(set(map(frozenset, after.goal))) <= len(set(map(frozenset, new.goal)))
    for rows in (slice(None), slice(None, None, 4)):
        fullest, expected = (max(Counter(n for row in each.goal[rows] for n in row).values()) for each in (after, new))
        assert fullest <= 1.05 * expected
    assert all(len({after.entries[node].member.rack for node in row}) == 3 for row in after.goal)
    assert len(changes.pending_moves(after)) <= 1.6 * 3 * len(before.owners) / 4
    after.check_invariants()


@pytest.mark.parametrize("per_machine", [2, 3, 8, 16])
def test_a_fourth_machine_gives_as_few_sets_and_as_even_a_load_as_a_new_cluster(per_machine):
    before = after = created("abc", per_machine).state
    for member in nodes("d", per_machine):
        after = changes.add_member(after, member, "voter")
        assert changes.has_uneven_racks(after) == (member.name != f"d-{per_machine}")
    check_like_a_new_cluster(before, after, created("abcd", per_machine).state)


def test_nodes_in_several_replica_sets_hold_fewer_partitions():
    document = Topology.first(members=nodes("abc", 8), partitions=256, replicas=3, raft_groups=64, copysets=True).state
    for member in nodes("d", 8):
        document = changes.add_member(document, member, "voter")
    partitions, sets = (
        Counter(node for row in rows for node in row) for rows in (document.goal, set(map(frozenset, document.goal)))
    )
    assert all(count <= (22 if sets[node] > 1 else 25) for node, count in partitions.items())
    assert sets.total() == 3 * 14


@pytest.mark.parametrize("remove", [changes.decommission, changes.force_remove_members])
@pytest.mark.parametrize("per_machine", [3, 8, 16])
def test_a_machine_is_removed_with_one_placement(per_machine, remove, monkeypatch):
    before, calls, place = created("abcd", per_machine).state, [], changes.place_replicas
    monkeypatch.setattr(changes, "place_replicas", lambda *args, **options: calls.append(1) or place(*args, **options))
    after = remove(before, names("b", per_machine))
    assert (len(calls), after.epoch) == (1, before.epoch + 1)
    assert remove(after, names("b", per_machine)) is after
    check_like_a_new_cluster(before, after, created("acd", per_machine).state)


def test_the_decommission_of_a_machine_can_be_cancelled_without_moves():
    before = created("abcd", 3).state
    after = changes.cancel_decommission(changes.decommission(before, names("b", 3)), names("b", 3))
    assert (after.entries, changes.pending_moves(after)) == (before.entries, [])


def test_a_repeated_decommission_skips_the_members_that_have_left():
    document = changes.decommission(created("abcd", 2).state, "d-1")
    document = changes.finish_decommission(replace(document, owners=document.goal), document.named("d-1"))
    assert [entry.is_leaving for entry in changes.decommission(document, "d-1,d-2").entries[-2:]] == [True, True]
    with pytest.raises(BadRequest, match="no member is called 'd-1'"):
        changes.decommission(document, "d-1")


@pytest.mark.parametrize(
    ("remove", "name", "message"),
    [
        (changes.decommission, "a-1,e-1", "no member is called 'e-1'"),
        (changes.decommission, "a-1,b-1", "without a-1,b-1 each key would have 2 replicas instead of 3"),
        (changes.force_remove_members, "a-1,b-1,c-1", "a-1, b-1, c-1 have the only replica of some keys"),
    ],
)
def test_a_list_is_refused_as_a_whole(remove, name, message):
    with pytest.raises(BadRequest, match=message):
        remove(created("abcd", 1).state, name)


@pytest.mark.parametrize("machines", ["abc", "abcd"])
@pytest.mark.parametrize("raft_groups", [8, 32, 128])
def test_preferred_leaders_are_spread_over_machines_and_nodes(machines, raft_groups):
    topology = created(machines, 8, raft_groups)
    leaders, without_racks = (
        Counter(row[0] for row in rows[:: 128 // raft_groups])
        for rows in (topology.raft_owners, topology._in_leader_order(by_rack=False))
    )
    by_machine = [sum(n for node, n in leaders.items() if topology.members[node].rack == rack) for rack in machines]
    assert max(by_machine) - min(by_machine) <= 1
    assert max(leaders.values()) <= max(without_racks.values())


@pytest.mark.parametrize("machines", ["abc", "abcd"])
def test_clients_spread_their_coordinators_over_a_large_cluster(machines):
    topology, load, rng = created(machines, 16), Counter(), Random(1)
    health = Gossip(me=0, incarnation=1, rng=rng, encode=None, decode=None).member_health(topology)
    table = RoutingTable.from_reply(topology.document({}, health, {}))
    for _ in range(600):
        for group, address in Coordinators(table, frozenset(), rng.getrandbits(16)).of_group.items():
            load[address] += table.sizes[group]
    assert max(load.values()) <= 1.25 * load.total() / len(topology.members)


def test_the_reports_of_former_members_are_forgotten():
    topology = created("abc", 1)
    former = [Entry(member=member, is_gone=True) for member in nodes("d", 2)]
    topology.update(replace(topology.state.next(), entries=(*topology.state.entries, *former)))
    gossip = Gossip(me=0, incarnation=1, rng=Random(0), encode=lambda digest: b"", decode=lambda digest: digest)
    gossip.receive((Digest(sender, [(1, 1)] * 5, 1 << 1) for sender in (3, 4)), 0)
    gossip.run_round(topology, topology.member_mask)
    assert [each.status for each in gossip.member_health(topology).values()] == ["up", "up", "up", "down", "down"]
