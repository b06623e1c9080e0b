"""A starting node contacts the members if it has not joined yet or if its address has changed."""

import json
from dataclasses import replace
from zlib import crc32

import pytest

from kvbus.config.loader import NodeConfig
from kvbus.core.topology.changes import add_member, set_weight
from kvbus.errors import ConfigError, CorruptionError
from kvbus.identity.handshake import Handshake
from kvbus.node.data_directory import DataDirectory, topology_of
from kvbus.ports.disk import NEW_CLUSTER_NAME
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.worlds import founding_disk
from tests.unit.identity.greetings import OWN
from tests.unit.node.founders import FIRST, FOUNDERS, WALL_MS, Members, member


def start(disk: MemoryDisk, config: NodeConfig, members: Members) -> DataDirectory:
    members.config = config
    return DataDirectory(disk, config, lambda event, fields: None, wall_ms=WALL_MS, join=members.take_in)


def test_node_with_a_new_address_joins_again_as_the_same_voter() -> None:
    disk, joining = MemoryDisk(), replace(FIRST, members=(member("n3"),), join=("tcp://n1:1",))
    members = Members(joining)
    assert start(disk, joining, members).paxos_state.voter == "new"
    start(disk, joining, members)
    assert members.asked == [(("tcp://n1:1",), "")]
    moved = start(disk, replace(joining, members=(member("n3", "b"),)), members)
    assert members.asked[1:] == [(("tcp://n1:1",), "new")]
    assert moved.topology.members[2].peer == "bn3"
    assert moved.paxos_state.voter == "new"
    assert start(disk, replace(joining, members=(member("n3", "b"),)), members).topology.epoch == moved.topology.epoch
    assert len(members.asked) == 2


@pytest.mark.parametrize("place", ["", "b"])
def test_founder_with_a_new_address_contacts_the_known_members(place: str) -> None:
    disk, members = MemoryDisk(), Members(FIRST)
    before = start(disk, FIRST, members)
    before.save_topology(replace(before.paxos_state, document=members.document))
    start(disk, replace(FIRST, members=(*FOUNDERS[:2], member("n3", place))), members)
    assert [addresses for addresses, _ in members.asked] == [["tcp://n1:1", "tcp://n2:1"]] * bool(place)


def test_returning_member_keeps_its_assigned_weight() -> None:
    document = set_weight(topology_of(FIRST, None).state, "n3", 2.0)
    after = add_member(document, member("n3", "b"), "another")
    assert after.entries[2].member == replace(member("n3", "b"), weight=2.0)
    assert after.goal == document.goal


def test_secured_directory_needs_credentials_until_they_are_explicitly_removed() -> None:
    disk, members, insecure = MemoryDisk(), Members(FIRST), replace(FIRST, insecure=True)
    for _ in range(2):
        start(disk, insecure, members)
        start(disk, replace(insecure, keys="keys"), members)
        for config in (FIRST, insecure, replace(insecure, join=("tcp://n1:1",))):
            with pytest.raises(ConfigError, match="belongs to a secured cluster"):
                start(disk, config, members)
        start(disk, replace(insecure, credentials_removed=True), members)
    assert members.asked == []


@pytest.mark.parametrize("edit", [{"raft_groups": 2}, {"raft_groups": None}, {"partitions": 128}, {"copysets": False}])
@pytest.mark.parametrize("replicas", [1, {"dc1": 1}])
def test_directory_keeps_the_settings_that_were_fixed_at_its_creation(edit, replicas) -> None:
    disk, created = MemoryDisk(), replace(FIRST, raft_groups=4, copysets=True, replicas=replicas)
    before, edited = start(disk, created, Members(created)), replace(created, **edit)
    after = start(disk, edited, Members(edited))
    assert (after.config, after.topology.state) == (before.config, before.topology.state)
    ((name, _),), (warning,) = edit.items(), after.check_settings(edited)
    assert warning.startswith(f"[cluster] {name} = ")
    assert after.check_settings(edited) == [warning]


def test_node_may_found_a_cluster_only_with_the_file_or_the_setting() -> None:
    disk, members = MemoryDisk(), Members(FIRST)
    waiting = start(disk, FIRST, members)
    assert not waiting.may_found()
    assert not start(disk, FIRST, members).may_found()
    assert start(disk, replace(FIRST, existing=False), members).may_found()
    disk.replace(NEW_CLUSTER_NAME, b"")
    assert waiting.may_found()
    assert members.asked == []


def test_founder_refuses_replicas_that_needlessly_share_a_machine() -> None:
    config = replace(FIRST, members=(*FOUNDERS, member("n4", "n1")))
    with pytest.raises(ConfigError, match=r"several replicas on host n1.*own rack"):
        start(disk := founding_disk(), config, Members(config))
    assert disk.list() == [NEW_CLUSTER_NAME]
    # Without the file, the node may be an emptied member of an existing cluster.
    disk, events = MemoryDisk(), []
    waiting = DataDirectory(disk, config, lambda event, fields: events.append(fields), wall_ms=WALL_MS)
    assert "several replicas on host n1" in events[0]["reason"]
    disk.replace(NEW_CLUSTER_NAME, b"")
    assert not waiting.may_found()
    with pytest.raises(ConfigError, match="several replicas"):
        start(disk, config, Members(config))
    waiting.remember_peers(Handshake(OWN, {}, {}, joined=True))
    disk.replace(NEW_CLUSTER_NAME, b"")
    assert start(disk, config, Members(config)).identity.joined


def test_founder_keeps_its_file_until_its_acceptance_is_durable() -> None:
    disk, handshake = founding_disk(), Handshake(OWN, {}, {}, joined=False)
    start(disk, FIRST, Members(FIRST)).remember_peers(handshake)
    directory = start(disk, FIRST, Members(FIRST))
    assert directory.may_found()
    handshake.handle_welcome(must_rebuild=False)
    directory.remember_peers(handshake)
    assert not directory.may_found()
    # A crash may precede the removal, and an operator may repeat the command.
    disk.replace(NEW_CLUSTER_NAME, b"")
    assert not start(disk, FIRST, Members(FIRST)).may_found()


def test_sole_founder_needs_the_file_for_its_first_start_only() -> None:
    disk, alone = MemoryDisk(), replace(FIRST, members=(member("n3"),))
    with pytest.raises(ConfigError, match=r"d has no data.*mount its volume.*run: touch d/NEW_CLUSTER$"):
        start(disk, alone, Members(FIRST))
    assert disk.list() == []
    disk = founding_disk()
    assert not start(disk, alone, Members(FIRST)).may_found()
    assert not start(disk, alone, Members(FIRST)).may_found()


@pytest.mark.parametrize("later", [{"features": ["zz_later"]}, {"format": 3}])
def test_topology_of_a_later_version_is_not_called_damaged(later: dict[str, object]) -> None:
    disk, members = MemoryDisk(), Members(FIRST)
    directory = start(disk, FIRST, members)
    directory.save_topology(replace(directory.paxos_state, document=members.document))
    stored = json.loads(disk.read("topology.json"))
    document = {name: value for name, value in stored["document"].items() if name != "check"} | later
    check = f"{crc32(json.dumps(document, sort_keys=True).encode()):08x}"
    disk.replace("topology.json", json.dumps({**stored, "document": {**document, "check": check}}).encode())
    with pytest.raises(ConfigError, match=r"a later version of kvbus has written d/topology.json: .*; upgrade kvbus$"):
        start(disk, FIRST, members)
    disk.replace("topology.json", json.dumps({**stored, "document": {**document, "check": "0"}}).encode())
    with pytest.raises(CorruptionError):
        start(disk, FIRST, members)


def test_founder_that_must_join_asks_the_other_racks_in_turn_and_its_own_rack_last() -> None:
    founders = tuple(replace(member(f"n{number}"), rack=rack) for number, rack in enumerate("aaabbc", start=1))
    members = Members(FIRST)
    disk, config, handshake = MemoryDisk(), replace(FIRST, members=founders), Handshake(OWN, {}, {}, joined=False)
    handshake.must_join = True
    start(disk, config, members).remember_peers(handshake)
    start(disk, config, members)
    assert members.asked == [([f"tcp://n{number}:1" for number in (4, 6, 5, 1, 2)], "")]
