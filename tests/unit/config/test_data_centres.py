"""Data centres: parsing of their specification, placement of nodes, and repair across data centres."""

import re
from pathlib import Path

import pytest

from kvbus.autoscale.providers import oldest_removable_member
from kvbus.autoscale.view import Member, View
from kvbus.client.api.member_id import MemberId
from kvbus.client.machine.routing import RoutingTable
from kvbus.config.data_centres import Sites, expand_dc_names, least_populated_dc
from kvbus.config.loader import load_config
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.core.quorum import ReplicaSet
from kvbus.core.topology import Member as Machine
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import add_member
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ConfigError
from kvbus.local.add_node import write_joining_config
from kvbus.local.config_files import write_configs
from kvbus.local.folder import planned_node
from kvbus_modes.ap.repair.cross_dc_pairs import CrossDcPairs
from kvbus_modes.ap.replica.hints import Hints


def test_sites_specification_is_parsed() -> None:
    sites = Sites.read(" east=2, west = 4 ,north=witness")
    assert sites.dcs == {"n1": "east", "n2": "east", **dict.fromkeys(("n3", "n4", "n5", "n6"), "west"), "n7": "north"}
    assert (dict(sites.replicas), set(sites.witnesses)) == ({"east": 2, "west": 3}, {"n7"})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("east", "east: '' is neither a number of nodes nor 'witness'"),
        ("east=0", "east: 0 is neither"),
        ("east=1,east=2", "'east' appears twice"),
        ("=3", "'' is not a valid data centre name"),
        ("north=witness", "all nodes are witnesses"),
    ],
)
def test_invalid_sites_specification_is_rejected(text: str, problem: str) -> None:
    with pytest.raises(ConfigError) as refused:
        Sites.read(text)
    assert str(refused.value).startswith(problem)


def test_next_node_goes_to_the_data_centre_with_fewest_nodes_per_replica() -> None:
    copies = {"east": 3, "west": 3, "south": 1}
    assert least_populated_dc(["east"] * 3 + ["west"] * 3 + ["south"], copies) == "east"
    assert least_populated_dc(["east"] * 4 + ["west"] * 3 + ["south"], copies) == "west"
    assert least_populated_dc(["east"] * 4 + ["west"] * 4 + ["south", "north"], copies) == "south"


def test_placement_of_a_new_node_counts_nodes_that_are_down(tmp_path: Path) -> None:
    nodes = [planned_node(tmp_path, number, 21_900) for number in range(6)]
    write_configs(nodes[:5], mode=None, extra=None, environ={}, sites=Sites.of({"east": 3, "west": 2}))
    # Each data centre has two replicas. The east has three nodes and the west has two.
    for node in nodes[:5]:
        text = Path(node.config).read_text(encoding="utf-8")
        Path(node.config).write_text(text.replace("east = 3", "east = 2"), encoding="utf-8")
    (newcomer,) = write_joining_config(nodes[5], nodes[3:5], nodes[:5]).members
    assert newcomer.dc == "west"


def test_scale_in_picks_the_data_centre_with_most_nodes_per_replica() -> None:
    dcs = ["east", "west", "west", "east", "east"]
    members = tuple(Member(name=f"n{number}", dc=dc) for number, dc in enumerate(dcs, 1))
    assert oldest_removable_member(View(members=members, dcs={"east": 1, "west": 1}), 2) == "n4"
    assert oldest_removable_member(View(members=members, dcs={"east": 2, "west": 1}), 2) == "n3"


def test_only_a_returning_witness_may_join_a_data_centre_without_replicas() -> None:
    sites = Sites.of({"east": 1, "west": 1, "north": "witness"})
    members = [
        Machine(name=name, client=name, peer=name, gossip=name, dc=dc, witness=name in sites.witnesses)
        for name, dc in sites.dcs.items()
    ]
    document = Topology.first(members=members, partitions=16, replicas=sites.replicas).state
    for name in ("n1", "n4"):
        with pytest.raises(BadRequest, match=r"no replicas are placed in 'dc1'; set \[node\] dc to one of east, west"):
            add_member(document, Machine(name=name, client="c", peer="p", gossip="g"), "voter")
    moved = add_member(document, Machine(name="n3", client="elsewhere", peer="p", gossip="g", dc="north"), "voter")
    assert (moved.entries[2].member.client, moved.entries[2].member.witness) == ("elsewhere", True)


def test_witness_may_rejoin_with_its_original_configuration(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(
        '[node]\nname = "n3"\ndata_dir = "data"\ndc = "north"\n'
        '[cluster]\njoin = ["tcp://127.0.0.1:1"]\nreplicas = { east = 3, west = 3 }\n'
        "[keyspaces.default]\nr = 2\nw = 2\n"
    )
    assert load_config(config, {}).replicas == {"east": 3, "west": 3}


@pytest.mark.parametrize("text", ["east | n4", "n1,n2|west", "east->west", " east -> n3,n4 "])
def test_data_centre_name_expands_to_its_nodes_in_network_partitions(text: str) -> None:
    dcs = {"n1": "east", "n2": "east", "n3": "west", "n4": "west"}
    names = expand_dc_names(text, dcs)
    assert not {"east", "west"} & set(re.split(r"\W+", names))
    assert parse_partition(names, list(dcs))


def test_outage_stores_one_hint_per_key_for_a_remote_data_centre() -> None:
    near, far, keys = 0b000111, 0b111000, [b"key%d" % number for number in range(30)]
    replicas = ReplicaSet(tuple(map(NodeIndex, range(6))), near | far, {"east": near, "west": far})
    lost, partly, beside = Hints(), Hints(), Hints()
    lost.add_per_dc(far, replicas, "east", keys)
    assert sorted(key for node in range(3, 6) for key in lost.pop(NodeIndex(node))) == sorted(keys)
    # Some remote owners have the write, and they pass it on to the others.
    partly.add_per_dc(0b110000, replicas, "east", keys)
    assert partly.pending() == {}
    beside.add_per_dc(0b110, replicas, "east", keys)
    assert beside.pending() == {1: 30, 2: 30}


def levelling(
    partition: int, *, turn: int, reachable: int = 0b111111, each: int = 3, is_catch_up: bool = False
) -> list[tuple[int, int]]:
    """Return the (east, west) pairs that reconcile a partition, ``turn`` repair rounds after an outage."""
    sites = Sites.of({"east": each, "west": each})
    members = [Machine(name=name, client=name, peer=name, gossip=name, dc=dc) for name, dc in sites.dcs.items()]
    topology = Topology.first(members=members, partitions=16, replicas=sites.replicas)
    found: list[tuple[int, int]] = []
    for me in map(NodeIndex, range(each)):
        copies = CrossDcPairs(me, topology)
        for peer in map(NodeIndex, range(each, 2 * each)):
            copies.reconnected(peer, 0.0)
            for _ in range(turn):
                copies.begin_round(peer)
            if reachable >> peer & 1 and not copies.should_skip(peer, partition, reachable, is_catch_up=is_catch_up):
                found.append((me, peer))
    return found


def test_one_pair_of_owners_reconciles_each_partition_after_an_outage() -> None:
    for partition in range(16):
        (pair,) = levelling(partition, turn=1, is_catch_up=True)
        (other,) = levelling(partition, turn=1, is_catch_up=True, reachable=0b111111 & ~(1 << pair[1]))
        assert other[0] == pair[0]
        assert other[1] != pair[1]


def test_all_replica_pairs_reconcile_in_round_five_and_then_every_sixth() -> None:
    assert [len(levelling(5, turn=turn)) for turn in range(11)] == [0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0]


def test_sole_replicas_of_their_data_centres_reconcile_at_once() -> None:
    assert [levelling(5, turn=turn, each=1) for turn in range(3)] == [[(0, 1)]] * 3


def test_routing_prefers_nodes_that_hold_data() -> None:
    nodes = [(address, MemberId("kv", address)) for address in ("a", "b", "witness")]
    assert RoutingTable(1, nodes, [[0, 1], [1, 0]]).holders == ("a", "b")
    assert RoutingTable(1, nodes, [[0, 1], [1, 2]]).holders == ()


@pytest.mark.parametrize(
    ("layout", "settings", "quorum"),
    [
        ("east=2,west=2", "", "local_quorum"),
        ("east=2,west=2", "[cluster]\nreplicas = 4\n", "local_quorum"),
        ("east=2,west=1,north=witness", "", "quorum"),
        ("east=4,north=witness", "[cluster]\nreplicas = 4\n", "quorum"),
    ],
)
def test_local_cluster_gets_local_quorums_only_without_a_default(tmp_path: Path, layout, settings, quorum) -> None:
    sites = Sites.read(layout)
    nodes = [planned_node(tmp_path, number, 7400) for number in range(len(sites.dcs))]
    (extra := tmp_path / "extra.toml").write_text(f'{settings}[keyspaces.a]\nw = 1\n[keyspaces.b]\nmode = "cp"\n')
    write_configs(nodes, mode=None, extra=extra, environ={}, sites=sites)
    keyspaces = load_config(Path(nodes[0].config), {}).keyspaces
    assert [(keyspaces[name].r, keyspaces[name].w) for name in ("default", "a")] == [(quorum, quorum), (quorum, 1)]
