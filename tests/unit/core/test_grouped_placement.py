"""How partitions share Raft groups, and the effect on nodes, data directories, clients and new clusters."""

import tomllib
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from kvbus.client.machine.routing import RoutingTable
from kvbus.config.loader import NodeConfig, load_config
from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Locator
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.request import DEFAULT_OPTIONS, Call, ClientOrigin, RequestColumns
from kvbus.core.topology import Member, Topology
from kvbus.core.topology.changes import add_member, decommission, transfer_ownership
from kvbus.core.types import NodeIndex
from kvbus.errors import ConfigError
from kvbus.local.config_files import write_configs
from kvbus.local.folder import planned_node
from kvbus.node.assembly import layout
from kvbus.ports.mode import Limits
from kvbus_modes.cp.requests.calls import split_operations

AP, CP = Keyspace(name="default"), Keyspace(name="bank", mode="cp")


def topology(nodes: int, raft_groups: int | None = 8) -> Topology:
    members = [Member(name=f"n{i}", client=f"tcp://c{i}:1", peer="", gossip="") for i in range(nodes)]
    return Topology.first(members=members, partitions=64, replicas=3, raft_groups=raft_groups)


def config(folder: Path, cluster: str = "") -> NodeConfig:
    path = folder / "n1.toml"
    path.write_text(f'[node]\nname = "n1"\ndata_dir = "data"\n[cluster]\n{cluster}\n')
    return load_config(path, {})


@pytest.mark.parametrize("nodes", [3, 5, 8])
def test_partition_range_is_placed_on_the_owners_of_its_first_partition(nodes: int) -> None:
    shared = topology(nodes)
    for partition, group in enumerate(shared.raft_group_of):
        assert group == partition // 8 * 8
        assert {*shared.owners_in(CP)[partition]} == {*shared.owners[group]}
    assert shared.owners_in(AP) == shared.owners


def test_group_leadership_rotates_over_all_nodes() -> None:
    counts = Counter(topology(3).raft_owners[group][0] for group in range(0, 64, 8))
    assert sorted(counts.values()) == [2, 3, 3]


def test_each_partition_is_its_own_group_if_raft_groups_is_unset() -> None:
    alone = topology(5, None)
    assert (alone.raft_group_of, alone.raft_owners) == ([*range(64)], alone.owners)


@pytest.mark.parametrize("groups", ["0", "-8", "12"])
def test_group_count_must_be_a_power_of_two(tmp_path: Path, groups: str) -> None:
    with pytest.raises(ConfigError, match=r"\[cluster\] raft_groups: .* use a power of two, such as 8"):
        config(tmp_path, f"raft_groups = {groups}")


def test_older_clusters_match_only_a_config_with_one_group_per_partition(tmp_path: Path) -> None:
    earlier, shared = config(tmp_path), config(tmp_path, "raft_groups = 8")
    assert layout(earlier) == "members n1(dc1,r1,1), 64 partitions, replicas 3"
    assert layout(shared) == layout(earlier) + ", 8 Raft groups"
    assert shared.settings_fingerprint() != earlier.settings_fingerprint()
    # One group per partition is the layout of earlier releases, and it is also the maximum.
    for same in (config(tmp_path, "raft_groups = 64"), config(tmp_path, "raft_groups = 128")):
        assert (layout(same), same.settings_fingerprint()) == (layout(earlier), earlier.settings_fingerprint())


def test_new_cluster_has_eight_groups_and_an_existing_one_keeps_its_count(tmp_path: Path) -> None:
    def written(**changes: str) -> list[int | None]:
        write_configs(nodes, mode=None, extra=None, environ=changes)
        return [tomllib.loads(Path(node.config).read_text())["cluster"].get("raft_groups") for node in nodes]

    nodes = [planned_node(tmp_path, number, 21_900) for number in range(3)]
    assert written(KVBUS_CLUSTER__PARTITIONS="4") == [8, 8, 8]
    # A node whose directory was lost gets the same setting as the others.
    Path(nodes[1].config).unlink()
    assert written() == [8, 8, 8]
    for node in nodes:
        Path(node.config).write_text(Path(node.config).read_text().replace("raft_groups = 8\n", ""))
    Path(nodes[2].config).unlink()
    assert written() == [None, None, None]


def test_client_routes_a_group_to_the_owners_of_its_first_partition() -> None:
    shared = topology(5)
    nodes = [{"name": member.name, "client": member.client} for member in shared.members]
    reply = {"hash": "mmh3_x64_128", "nodes": nodes, "owners": [list(row) for row in shared.owners]}
    table = RoutingTable.from_reply({**reply, "raft_groups": {"bank": 8}})
    for number in range(200):
        key = b"%d" % number
        for keyspace in (AP, CP):
            owners = shared.owners_in(keyspace)[partition_of(key_hash(keyspace.name, key), shared.shift)]
            assert {*table.groups[table.group_of(keyspace.name, key)]} == {f"tcp://c{owner}:1" for owner in owners}


def test_operations_of_one_group_share_a_log_entry_up_to_a_size_limit() -> None:
    shared = topology(5)
    columns = RequestColumns("put", "bank", DEFAULT_OPTIONS)
    columns.keys, columns.slots = [b"%d" % number for number in range(300)], list(range(300))
    columns.values, columns.contexts = [b"v"] * 300, [None] * 300
    columns.calls = [Call(ClientOrigin(b"", False), 0, "mput", "put", 300, True)] * 300

    def asked(limits: Limits) -> list[tuple[int, int]]:
        found = split_operations(columns, Locator(shared, CP), shared.raft_group_of, limits)
        return [(each.group, len(each.keys)) for _, each in found]

    assert [group for group, _ in sorted(asked(Limits()))] == list(range(0, 64, 8))
    assert max(count for _, count in asked(Limits(value_bytes=1 << 20))) == 3
    assert sum(count for _, count in asked(Limits(value_bytes=1 << 20))) == 300


def test_the_groups_stay_evenly_spread_as_members_come_and_go() -> None:
    document = topology(3).state
    changes = [*(("joined", i) for i in range(3, 9)), ("leaving", 1), ("leaving", 4), ("joined", 9)]
    for kind, i in changes:
        member = Member(name=f"n{i}", client=f"tcp://c{i}:1", peer="", gossip="")
        after = add_member(document, member, "") if kind == "joined" else decommission(document, member.name)
        document = replace(after, owners=after.goal)
        held = Counter(node for row in document.owners[::8] for node in row)
        staying = [node for node in document.current_members() if not document.entries[node].is_leaving]
        assert {held[node] for node in staying} <= {24 // len(staying), -(-24 // len(staying))}


@pytest.mark.parametrize("nodes", [1, 2])
def test_groups_have_leaders_while_a_cluster_grows_to_its_replication_factor(nodes: int) -> None:
    growing = topology(nodes)
    document = add_member(growing.state, Member(name="n9", client="", peer="", gossip=""), "")
    for partition in range(64):
        document = transfer_ownership(document, NodeIndex(nodes), [partition])
        growing.update(document)
        led = Counter(growing.raft_owners[group][0] for group in range(0, 64, 8))
        assert sum(led.values()) == 8
    assert max(led.values()) <= -(-8 // (nodes + 1))
