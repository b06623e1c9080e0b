"""A node warns about edited settings that the stored topology overrides, and about no others."""

from dataclasses import replace

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.changes import add_member, set_weight
from kvbus.node.data_directory import DataDirectory
from kvbus.sim.disk import MemoryDisk
from tests.unit.node.founders import FIRST, FOUNDERS, WALL_MS, Members, member

JOINER = replace(FIRST, name="n4", members=(replace(member("n4"), weight=2.0),), join=("tcp://n1:1",), partitions=64)


class Node:
    """A node that has run with ``config`` in a cluster whose topology has changed since it was created."""

    def __init__(self, config):
        self._disk, self._cluster = MemoryDisk(), Members(config)
        assert self.start(config) == []
        self.decide(lambda document: document)

    def start(self, config):
        self._directory = DataDirectory(
            self._disk, config, lambda event, fields: None, wall_ms=WALL_MS, join=self._cluster.take_in
        )
        return self._directory.check_settings(config)

    def decide(self, change):
        self._cluster.document = change(self._cluster.document)
        assert self._directory.save_topology(replace(self._directory.paxos_state, document=self._cluster.document))


def with_founder(number, **changed):
    members = [replace(each, **changed) if index == number else each for index, each in enumerate(FOUNDERS)]
    return {"members": tuple(members)}


def set_keyspace(**settings):
    return lambda document: replace(document.next(), keyspaces=(Keyspace(name="default", **settings),))


@pytest.mark.parametrize(
    ("edit", "setting", "advice"),
    [
        ({"replicas": 2}, "[cluster] replicas = 2 is ignored, because the cluster uses 3", "kvbus dump"),
        ({"replicas": {"dc1": 2}}, "[cluster] replicas", "kvbus dump"),
        ({"partitions": 32}, "[cluster] partitions = 32", "kvbus dump"),
        ({"raft_groups": 4}, "[cluster] raft_groups = 4", "kvbus dump"),
        (with_founder(2, weight=3.0), "n3's weight = 3.0", "kvbus weight n3 3"),
        (with_founder(2, rack="r2"), "n3's rack", "kvbus leave"),
        (with_founder(1, dc="west"), "n2's dc", "kvbus leave"),
        (with_founder(1, witness=True), "n2's witness", "kvbus dump"),
        (with_founder(1, peer="elsewhere"), "n2's peer", "in the file of n2"),
        ({"members": (*FOUNDERS, member("n9"))}, "initial_members lists n9", "join"),
        ({"members": FOUNDERS[1:]}, "initial_members omits n1", "kvbus leave n1"),
    ],
)
def test_an_ignored_edit_is_named_at_every_start_until_it_is_undone(edit, setting, advice):
    node = Node(FIRST)
    for _ in range(2):
        (warning,) = node.start(replace(FIRST, **edit))
        assert setting in warning
        assert advice in warning
    assert node.start(FIRST) == []


@pytest.mark.parametrize("config", [FIRST, JOINER], ids=["founder", "joiner"])
def test_changes_by_command_cause_no_warning(config):
    def leave(document):
        return replace(document.next(), entries=document.with_entry(1, replace(document.entries[1], is_gone=True)))

    node = Node(config)
    for change in (
        lambda document: add_member(document, member("n5"), "voter"),
        lambda document: add_member(document, member("n1", "moved"), "voter"),
        lambda document: set_weight(document, config.name, 4.0),
        set_keyspace(w=3, conflicts="newest"),
        leave,
    ):
        node.decide(change)
        assert node.start(config) == []


def test_an_edit_after_keyspace_set_is_named_unless_it_matches():
    def with_w(w):
        return replace(FIRST, keyspaces={"default": Keyspace(name="default", w=w)})

    node = Node(with_w(2))
    node.decide(set_keyspace(w=3))
    (warning,) = node.start(with_w(1))
    assert "kvbus keyspace set default --w 1" in warning
    assert node.start(with_w(3)) == []
    node.decide(set_keyspace(w=1))
    assert node.start(with_w(3)) == []


def test_edits_in_the_file_of_a_node_that_joined_are_named():
    warnings = Node(JOINER).start(replace(JOINER, replicas=5, members=(member("n4"),)))
    assert [warning.partition(" is ignored")[0] for warning in warnings] == [
        "[cluster] replicas = 5",
        "[node] weight = 1.0",
    ]


@pytest.mark.parametrize("stored", [2, 3, "quorum", "local_quorum"])
def test_a_level_with_the_same_count_as_the_earlier_number_is_no_edit(stored):
    def with_w(w):
        return replace(FIRST, keyspaces={"default": Keyspace(name="default", w=w)})

    node = Node(with_w(2))
    node.decide(set_keyspace(w=stored))
    assert node.start(with_w("quorum")) == node.start(with_w(2)) == []
