"""The addresses of a restored data directory, before and after ``kvbus adopt``."""

from dataclasses import replace

import pytest

from kvbus.cluster.paxos import PaxosState
from kvbus.config.loader import Listen, NodeConfig
from kvbus.core.keyspace import Keyspace
from kvbus.core.lineage import lineage_of, translate_id
from kvbus.core.topology import Member
from kvbus.core.topology.changes import add_member
from kvbus.errors import ConfigError
from kvbus.node.backup.adoption import adopt_directory
from kvbus.node.data_directory import DataDirectory, topology_of
from kvbus.sim.disk import MemoryDisk
from kvbus.system.dns import is_same_endpoint

WALL_MS = 1_800_000_000_000


def member(name, site):
    return Member(name=name, client=f"{site}/{name}:0", peer=f"{site}/{name}:1", gossip=f"{site}/{name}:2")


def config(*members, join=()):
    return NodeConfig(
        name="n1", data_dir="data", listen=Listen(client="", peer="", gossip="", http=""), cluster="c", partitions=4,
        replicas=3, members=members, keyspaces={"default": Keyspace(name="default")}, join=join,
    )  # fmt: skip


def listing(site, count=3):
    return config(*(member(f"n{number + 1}", site) for number in range(count)))


def start(disk, settings, asked=None, **options):
    def join(addresses, voter, lineage):
        asked.append((list(addresses), lineage))
        return topology_of(listing("old"), None).state, voter

    directory = DataDirectory(disk, settings, lambda event, fields: None, wall_ms=WALL_MS, join=join, **options)
    directory.check_settings(settings)
    return directory


def grown_directory(*changed):
    """Return the disk of n1 in a cluster of three founders that n4 has joined."""
    directory = start(disk := MemoryDisk(), listing("old"))
    document = directory.topology.state
    for each in (member("n4", "old"), *changed):
        document = add_member(document, each, "voter")
    directory.save_topology(PaxosState(document=document, voter="voter"))
    return disk


def sites(directory):
    return [each.peer.partition("/")[0] for each in directory.topology.members]


def test_node_whose_file_has_only_new_addresses_dials_nobody_and_names_the_command():
    with pytest.raises(ConfigError, match="kvbus adopt --config FILE --token WORD"):
        start(grown_directory(), listing("new"))


def test_node_that_has_moved_alone_asks_the_recorded_members():
    asked = []
    start(grown_directory(), config(member("n1", "new"), *listing("old").members[1:]), asked)
    assert asked == [(["old/n2:0", "old/n3:0", "old/n4:0"], "")]


def test_node_whose_file_names_the_same_machines_by_host_name_asks_the_recorded_members():
    asked = []
    start(grown_directory(), listing("hosts"), asked, is_same_endpoint=lambda one, other: one[-5:] == other[-5:])
    assert asked == [(["old/n2:0", "old/n3:0", "old/n4:0"], "")]


@pytest.mark.parametrize(
    ("other", "is_same"),
    [("tcp://localhost:7400", True), ("tcp://localhost:7410", False), ("tcp://127.0.0.2:7400", False)],
)
def test_endpoints_are_compared_by_their_numeric_addresses(other, is_same):
    assert is_same_endpoint("tcp://127.0.0.1:7400", other) is is_same


def test_second_adoption_ignores_the_address_that_a_later_member_had_at_the_first():
    disk = grown_directory()
    adopt_directory(disk, listing("new", 4), "monday")
    directory = start(disk, listing("new", 4))
    document = add_member(replace(directory.topology.state, lineage=lineage_of("monday")), member("n4", "moved"), "v")
    directory.save_topology(replace(directory.paxos_state, document=document))
    adopt_directory(disk, listing("new", 4), "tuesday")
    assert sites(start(disk, listing("new", 4))) == ["new", "new", "new", "moved"]


def test_adopted_node_takes_all_addresses_from_its_file_even_after_a_correction():
    disk = grown_directory()
    assert adopt_directory(disk, listing("typo", 4), "monday")
    assert sites(start(disk, listing("typo", 4))) == ["typo"] * 4
    assert not adopt_directory(disk, listing("new", 4), "monday")
    directory = start(disk, listing("new", 4))
    assert sites(directory) == ["new"] * 4
    assert directory.paxos_state.document == directory.topology.state
    # A founder with an empty data directory derives the same fingerprint from the new addresses.
    assert directory.config.cluster_fingerprint() == listing("new").cluster_fingerprint()


@pytest.mark.parametrize("settings", [listing("new"), config(member("n1", "new"), join=("old/n2:0",))])
def test_file_with_new_addresses_must_list_all_members(settings):
    with pytest.raises(ConfigError, match=r"none for .*n4; list all members"):
        adopt_directory(grown_directory(), settings, "monday")


def test_unchanged_file_keeps_the_addresses_of_members_that_have_joined_or_moved():
    disk = grown_directory(member("n3", "moved"))
    adopt_directory(disk, listing("old"), "monday")
    assert sites(start(disk, listing("old"))) == ["old", "old", "moved", "old"]


def test_adopted_node_that_moves_later_states_its_lineage():
    disk, asked = grown_directory(), []
    adopt_directory(disk, listing("old"), "monday")
    directory = start(disk, listing("old"))
    document = replace(directory.topology.state.next(), lineage=lineage_of("monday"))
    directory.save_topology(replace(directory.paxos_state, document=document))
    start(disk, config(member("n1", "new"), join=("original",)), asked)
    assert asked == [(["original"], lineage_of("monday"))]


def test_translated_id_does_not_depend_on_the_lineages_in_between():
    first, second, node_id = lineage_of("a"), lineage_of("b"), "0" * 31 + "7"
    assert translate_id(translate_id(node_id, "", first), first, second) == translate_id(node_id, "", second) != node_id


def test_member_that_has_moved_cannot_be_adopted_at_its_founding_address():
    # The other members' files are unchanged too, so they would keep dialling the recorded address.
    with pytest.raises(ConfigError, match=r"restore n1 at moved/n1:0"):
        adopt_directory(grown_directory(member("n1", "moved")), listing("old"), "monday")
