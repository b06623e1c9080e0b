"""Data centres as people write them, and where the next node goes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvbus.autoscale.providers import oldest_newcomer
from kvbus.autoscale.view import Member, View
from kvbus.client.api.member_id import MemberId
from kvbus.client.machine.routing import RoutingTable
from kvbus.config.data_centres import Sites, emptiest, spelt_out
from kvbus.config.loader import load_config
from kvbus.core.faults.partition_spec import parted_ways
from kvbus.core.quorum import ReplicaSet
from kvbus.core.topology import Member as Machine
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import joined
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ConfigError
from kvbus.local.add_node import write_joining_config
from kvbus.local.config_files import write_configs
from kvbus.local.folder import planned_node
from kvbus_modes.ap.repair.cross_dc_pairs import FarCopies
from kvbus_modes.ap.replica.hints import Hints


def test_sites_are_read_as_people_write_them() -> None:
    sites = Sites.read(" east=2, west = 4 ,north=witness")
    assert sites.dcs == {"n1": "east", "n2": "east", **dict.fromkeys(("n3", "n4", "n5", "n6"), "west"), "n7": "north"}
    assert (dict(sites.replicas), set(sites.witnesses)) == ({"east": 2, "west": 3}, {"n7"})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("east", "east: '' is neither a number of nodes nor 'witness'"),
        ("east=0", "east: 0 is neither"),
        ("east=1,east=2", "'east' stands there twice"),
        ("=3", "'' is no name"),
        ("north=witness", "somebody must hold the data"),
    ],
)
def test_what_names_no_sites_is_refused(text: str, problem: str) -> None:
    with pytest.raises(ConfigError) as refused:
        Sites.read(text)
    assert str(refused.value).startswith(problem)


def test_the_next_node_goes_where_the_fewest_are_for_their_copies() -> None:
    copies = {"east": 3, "west": 3, "south": 1}
    assert emptiest(["east"] * 3 + ["west"] * 3 + ["south"], copies) == "east"
    assert emptiest(["east"] * 4 + ["west"] * 3 + ["south"], copies) == "west"
    assert emptiest(["east"] * 4 + ["west"] * 4 + ["south", "north"], copies) == "south"


def test_nodes_that_are_down_count_where_the_next_one_goes(tmp_path: Path) -> None:
    nodes = [planned_node(tmp_path, number, 21_900) for number in range(6)]
    write_configs(nodes[:5], mode=None, extra=None, environ={}, sites=Sites.of({"east": 3, "west": 2}))
    # Two places each are to be filled: three nodes are in the east, and two in the west.
    for node in nodes[:5]:
        text = Path(node.config).read_text(encoding="utf-8")
        Path(node.config).write_text(text.replace("east = 3", "east = 2"), encoding="utf-8")
    (newcomer,) = write_joining_config(nodes[5], nodes[3:5], nodes[:5]).members
    assert newcomer.dc == "west"


def test_of_the_newcomers_one_leaves_where_the_most_nodes_are() -> None:
    dcs = ["east", "west", "west", "east", "east"]
    members = tuple(Member(name=f"n{number}", dc=dc) for number, dc in enumerate(dcs, 1))
    assert oldest_newcomer(View(members=members, dcs={"east": 1, "west": 1}), 2) == "n4"
    assert oldest_newcomer(View(members=members, dcs={"east": 2, "west": 1}), 2) == "n3"


def test_a_node_that_joins_lies_where_copies_go_and_a_witness_comes_back_anywhere() -> None:
    sites = Sites.of({"east": 1, "west": 1, "north": "witness"})
    members = [
        Machine(name=name, client=name, peer=name, gossip=name, dc=dc, witness=name in sites.witnesses)
        for name, dc in sites.dcs.items()
    ]
    document = Topology.first(members=members, partitions=16, replicas=sites.replicas).state
    for name in ("n1", "n4"):
        with pytest.raises(BadRequest, match=r"no copies go to 'dc1'; take for \[node\] dc one of east, west"):
            joined(document, Machine(name=name, client="c", peer="p", gossip="g"), "voter")
    moved = joined(document, Machine(name="n3", client="elsewhere", peer="p", gossip="g", dc="north"), "voter")
    assert (moved.entries[2].member.client, moved.entries[2].member.witness) == ("elsewhere", True)


def test_a_witness_may_come_back_with_the_file_that_it_had(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(
        '[node]\nname = "n3"\ndata_dir = "data"\ndc = "north"\n'
        '[cluster]\njoin = ["tcp://127.0.0.1:1"]\nreplicas = { east = 3, west = 3 }\n'
    )
    assert load_config(config, {}).replicas == {"east": 3, "west": 3}


@pytest.mark.parametrize("text", ["east | n4", "n1,n2|west", "east->west", " east -> n3,n4 "])
def test_a_data_centre_stands_for_its_nodes_in_cuts(text: str) -> None:
    dcs = {"n1": "east", "n2": "east", "n3": "west", "n4": "west"}
    names = spelt_out(text, dcs)
    assert not {"east", "west"} & set(re.split(r"\W+", names))
    assert parted_ways(names, list(dcs))


def test_an_outage_costs_one_copy_over_the_long_link() -> None:
    near, far, keys = 0b000111, 0b111000, [b"key%d" % number for number in range(30)]
    replicas = ReplicaSet(tuple(map(NodeIndex, range(6))), near | far, {"east": near, "west": far})
    lost, partly, beside = Hints(), Hints(), Hints()
    lost.add_far(far, replicas, "east", keys)
    assert sorted(key for node in range(3, 6) for key in lost.take(NodeIndex(node))) == sorted(keys)
    # Some owners there have it, and tell the others.
    partly.add_far(0b110000, replicas, "east", keys)
    assert partly.pending() == {}
    beside.add_far(0b110, replicas, "east", keys)
    assert beside.pending() == {1: 30, 2: 30}


def levelling(partition: int, *, turn: int, reachable: int = 0b111111, each: int = 3) -> list[tuple[int, int]]:
    """Return who in the east levels a partition with whom in the west, so many repair turns after a return."""
    sites = Sites.of({"east": each, "west": each})
    members = [Machine(name=name, client=name, peer=name, gossip=name, dc=dc) for name, dc in sites.dcs.items()]
    topology = Topology.first(members=members, partitions=16, replicas=sites.replicas)
    found: list[tuple[int, int]] = []
    for me in map(NodeIndex, range(each)):
        copies = FarCopies(me, topology)
        for peer in map(NodeIndex, range(each, 2 * each)):
            copies.came_back(peer)
            for _ in range(turn):
                copies.begin_turn(peer)
            if reachable >> peer & 1 and not copies.is_left_to_others(peer, partition, reachable):
                found.append((me, peer))
    return found


def test_after_an_outage_one_owner_of_each_data_centre_levels_a_partition_with_the_other() -> None:
    for partition in range(16):
        (pair,) = levelling(partition, turn=4)
        (other,) = levelling(partition, turn=4, reachable=0b111111 & ~(1 << pair[1]))
        assert other[0] == pair[0]
        assert other[1] != pair[1]


def test_all_copies_are_levelled_in_the_fifth_turn_and_then_in_each_sixth() -> None:
    assert [len(levelling(5, turn=turn)) for turn in range(11)] == [0, 0, 0, 0, 1, 9, 0, 0, 0, 0, 0]


def test_copies_without_others_near_them_are_levelled_at_once() -> None:
    assert [levelling(5, turn=turn, each=1) for turn in range(3)] == [[(0, 1)]] * 3


def test_clients_ask_nodes_that_hold_data_where_any_would_do() -> None:
    nodes = [(address, MemberId("kv", address)) for address in ("a", "b", "witness")]
    assert RoutingTable(1, nodes, [[0, 1], [1, 0]]).holders == ("a", "b")
    assert RoutingTable(1, nodes, [[0, 1], [1, 2]]).holders == ()
