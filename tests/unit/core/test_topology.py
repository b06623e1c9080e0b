"""The topology document and the lookup tables derived from it."""

from dataclasses import replace
from random import Random
from typing import cast

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Locator
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.request import DEFAULT_OPTIONS, Call, ClientOrigin, RequestColumns
from kvbus.core.topology import Member, Topology, changes
from kvbus.core.topology.changes import add_member, advance_moves, partitions_to_copy
from kvbus.core.topology.member import MemberHealth
from kvbus.core.types import NodeIndex


def members(count: int, dcs: int = 1) -> list[Member]:
    return [
        Member(name=f"n{i}", client=f"c{i}", peer=f"p{i}", gossip=f"g{i}", dc=f"dc{i % dcs + 1}") for i in range(count)
    ]


def test_short_ids_follow_name_order_regardless_of_configuration_order() -> None:
    shuffled = members(5)
    Random(1).shuffle(shuffled)
    one, other = (Topology.first(members=m, partitions=64, replicas=3) for m in (members(5), shuffled))
    assert one.index == {f"n{i}": i for i in range(5)}
    assert (one.owners, one.members) == (other.owners, other.members)


@pytest.mark.parametrize(("count", "replicas"), [(1, 1), (3, 3), (5, 3), (7, 2)])
def test_groups_are_the_unordered_replica_sets(count: int, replicas: int) -> None:
    topology = Topology.first(members=members(count), partitions=64, replicas=replicas)
    assert len(topology.owners) == len(topology.group_of) == 64
    for owners, group in zip(topology.owners, topology.group_of, strict=True):
        found = topology.groups[group]
        assert found.nodes == tuple(sorted(owners))
        assert found.mask == sum(1 << node for node in owners)
        assert len(found.nodes) == replicas
    assert len({group.nodes for group in topology.groups}) == len(topology.groups)


def test_data_centres_split_a_replica_set() -> None:
    topology = Topology.first(members=members(4, dcs=2), partitions=16, replicas={"dc1": 2, "dc2": 1})
    for group in topology.groups:
        assert group.dc_masks["dc1"] == 0b0101
        assert group.dc_masks["dc2"].bit_count() == 1
        assert group.dc_masks["dc1"] | group.dc_masks["dc2"] == group.mask


def test_names_are_looked_up_by_short_id() -> None:
    topology = Topology.first(members=members(5), partitions=16, replicas=3)
    assert topology.names(0b10110) == ["n1", "n2", "n4"]


def test_document_reports_ownership_and_member_state() -> None:
    topology = Topology.first(members=members(2), partitions=4, replicas=1)
    verdicts = {NodeIndex(0): MemberHealth("up", ()), NodeIndex(1): MemberHealth("suspect", (NodeIndex(0),))}
    document = topology.document({NodeIndex(0): "up"}, verdicts, {"n0": "id0"})
    assert document["nodes"] == [
        {
            "name": f"n{i}",
            "node_id": ("id0", None)[i],
            "client": f"c{i}",
            "dc": "dc1",
            "rack": "r1",
            "weight": 1.0,
            "status": status,
            "gossip_status": thought,
            "witnesses": witnesses,
        }
        for i, (status, thought, witnesses) in enumerate((("up", "up", []), ("unknown", "suspect", ["n0"])))
    ]
    assert (document["epoch"], document["hash"], document["partitions"]) == (1, "mmh3_x64_128", 4)
    assert document["owners"] == [list(owners) for owners in topology.owners]


def test_document_reports_a_member_as_leaving_until_it_has_left() -> None:
    topology = Topology.first(members=members(4), partitions=4, replicas=3)
    verdicts = {NodeIndex(i): MemberHealth("up", ()) for i in range(4)}

    def leaving() -> list[object]:
        found = cast("list[dict[str, object]]", topology.document({}, verdicts, {})["nodes"])
        return [entry["name"] for entry in found if entry.get("leaving")]

    topology.update(changes.decommission(topology.state, "n2"))
    assert leaving() == ["n2"]
    left = replace(topology.state.entries[2], is_gone=True)
    topology.update(replace(topology.state.next(), entries=topology.state.with_entry(NodeIndex(2), left)))
    assert leaving() == []


@pytest.mark.parametrize("listen", ["tcp://0.0.0.0:7400", "tcp://[::]:7400", "tcp://*:7400"])
def test_wildcard_listen_address_is_never_advertised(listen: str) -> None:
    topology = Topology.first(
        members=[Member(name="n1", client=listen, peer=listen, gossip=listen)], partitions=1, replicas=1
    )
    document = topology.document({}, {NodeIndex(0): MemberHealth("up", ())}, {})
    assert listen not in str(document)


@pytest.mark.parametrize("count", [3, 5])
def test_located_operations_are_grouped_by_replica_set_and_keep_their_order(count: int) -> None:
    topology = Topology.first(members=members(count), partitions=16, replicas=3)
    keyspace = Keyspace(name="default")
    columns = RequestColumns("get", "default", DEFAULT_OPTIONS)
    columns.keys = [b"%d" % number for number in range(200)]
    columns.slots = list(range(200))
    columns.calls = [Call(ClientOrigin(b"", False), 0, "mget", "get", 200, True)] * 200
    parts = Locator(topology, keyspace).locate(columns)
    assert sorted(slot for part in parts for slot in part.columns.slots) == columns.slots
    assert len({part.replicas.nodes for part in parts}) == len(parts) == len(topology.groups)
    for part in parts:
        assert part.columns.slots == sorted(part.columns.slots)
        for key, engine_key in zip(part.columns.keys, part.engine_keys, strict=True):
            partition = partition_of(key_hash("default", key), topology.shift)
            assert engine_key == keyspace.engine_head(partition) + key
            assert part.replicas.nodes == tuple(sorted(topology.owners[partition]))


def test_target_finishes_moves_and_starts_others_in_one_document() -> None:
    founders = members(3)
    document = Topology.first(members=founders, partitions=16, replicas=3).state
    document = add_member(document, Member(name="n3", client="c3", peer="p3", gossip="g3"), "")
    me, mine = NodeIndex(3), partitions_to_copy(document, NodeIndex(3))
    begun = advance_moves(document, me, [], mine[:2])
    both = advance_moves(begun, me, mine[:2], mine[2:5])
    assert [each.epoch - document.epoch for each in (begun, both)] == [1, 2]
    assert [sorted(each.moves) for each in (begun, both)] == [mine[:2], mine[2:5]]
    assert advance_moves(both, me, mine[:2], mine[2:5]) is both
    ended = advance_moves(both, me, mine[2:5], mine[2:5])
    assert (ended.epoch, ended.moves) == (both.epoch + 1, {})
