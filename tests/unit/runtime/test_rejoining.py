"""``[cluster] rejoin`` empties the data directory of a former member, and no other one."""

import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from time import time

import pytest

from kvbus.config.loader import load_config
from kvbus.core.topology import Member, Topology, changes
from kvbus.core.topology.member import MemberHealth
from kvbus.errors import ClientError, ConfigError
from kvbus.identity.handshake import KnownPeer
from kvbus.identity.node_file import IdentityFile
from kvbus.node.data_directory import DataDirectory
from kvbus.runtime import rejoining, server
from kvbus.runtime.disk.os_disk import OsDisk


def member(name):
    return Member(name=name, client=f"tcp://{name}:7400", peer=f"tcp://{name}:7401", gossip=f"tcp://{name}:7402")


def first():
    return Topology.first(members=[member(name) for name in "abc"], partitions=64, replicas=3)


JOINED = changes.add_member(first().state, member("d"), "old")
LEAVING = changes.decommission(JOINED, "d")
LEFT = changes.finish_decommission(LEAVING, 3)
FORCE_REMOVED = changes.force_remove_members(JOINED, "d")


def settings(folder, **others):
    variables = {
        "KVBUS_NODE__NAME": "d",
        "KVBUS_NODE__HOST": "d",
        "KVBUS_NODE__DATA_DIR": str(folder),
        "KVBUS_CLUSTER__JOIN": '["tcp://a:7400", "tcp://b:7400"]',
        "KVBUS_CLUSTER__REJOIN": "true",
    }
    return load_config(Path("/dev/null"), variables | others)


def fill(folder, document):
    """Make ``folder`` the data directory of node d, which last saw ``document``."""
    with closing(OsDisk(folder)) as disk:
        directory = DataDirectory(
            disk, settings(folder), print, wall_ms=int(time() * 1000), join=lambda *request: (JOINED, "old")
        )
        directory.save_topology(replace(directory.paxos_state, document=document))
        IdentityFile(disk, "").save(replace(directory.identity, known_peers={"a": KnownPeer("id of a", 1)}))
        disk.replace("tables/1", b"data")
    (folder / "lost+found").mkdir()
    return directory.identity.node_id


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that opens the data directory as a starting node does; b answers with ``document``."""

    def run(document, id_of_a="id of a", **others):
        def request_member(address, *arguments):
            if document is None or address != "tcp://b:7400":
                raise ClientError("nobody answers")
            topology = first()
            topology.update(document)
            verdicts = dict.fromkeys(range(len(document.entries)), MemberHealth("up", ()))
            return topology.document({}, verdicts, {"a": id_of_a})

        with closing(OsDisk(tmp_path)) as disk:
            monkeypatch.setattr(rejoining, "request_member", request_member)
            monkeypatch.setattr(server, "OsDisk", lambda root: disk)
            monkeypatch.setattr(
                server.Server, "_join", lambda *_: (changes.add_member(LEFT, member("d"), "new"), "new")
            )
            return server.Server(settings(tmp_path, **others))._directory

    return run


@pytest.mark.parametrize(("stored", "current"), [(LEFT, None), (LEAVING, LEFT), (JOINED, FORCE_REMOVED)])
def test_a_former_member_joins_as_a_new_node(tmp_path, start, stored, current):
    old_id = fill(tmp_path, stored)
    directory = start(current)
    assert directory.identity.node_id != old_id
    assert directory.topology.index["d"] == 4
    assert {path.name for path in tmp_path.iterdir()} == {
        "LOCK",
        "STAMP",
        "lost+found",
        "node.json",
        "topology.json",
        "topology.reserve",
    }


@pytest.mark.parametrize(
    ("current", "id_of_a"),
    [(JOINED, "id of a"), (LEAVING, "id of a"), (None, ""), (first().state, "id of a"), (LEFT, "another id")],
    ids=["member", "still leaving", "no answer", "outdated answer", "another cluster"],
)
def test_the_data_stay_without_proof_of_removal(tmp_path, start, current, id_of_a):
    old_id = fill(tmp_path, JOINED)
    assert start(current, id_of_a).identity.node_id == old_id
    assert (tmp_path / "tables/1").read_bytes() == b"data"


@pytest.mark.parametrize(
    "others", [{"KVBUS_CLUSTER__REJOIN": "false"}, {"KVBUS_NODE__NAME": "e"}, {"KVBUS_CLUSTER__NAME": "other"}]
)
def test_the_data_stay_without_rejoin_or_under_another_name(tmp_path, start, others):
    fill(tmp_path, LEFT)
    with pytest.raises(ConfigError, match="has left"):
        start(LEFT, **others)
    assert (tmp_path / "tables/1").read_bytes() == b"data"


def test_the_next_start_finishes_an_interrupted_deletion(tmp_path, start, monkeypatch):
    def fail(path):
        raise OSError("power cut")

    fill(tmp_path, JOINED)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", fail)
        with pytest.raises(OSError, match="power cut"):
            start(FORCE_REMOVED)
    assert start(None).topology.index["d"] == 4
    assert not (tmp_path / "tables").exists()


def test_rejoin_needs_join(tmp_path):
    variables = {"KVBUS_NODE__NAME": "d", "KVBUS_NODE__DATA_DIR": str(tmp_path), "KVBUS_CLUSTER__REJOIN": "true"}
    with pytest.raises(ConfigError, match=r"set \[cluster\] join"):
        load_config(Path("/dev/null"), variables)
