"""The first CP keyspace creates the Raft groups. Only a replica that may have lost votes starts as a learner."""

import json
from copy import deepcopy

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.identity.rollback_detector import RollbackDetector
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.membership import KEYS, end_moves
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.restarts import restart, restart_with_backup
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


def without_n4(mode):
    world = settled_world(4, seed=1, keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=8)
    order(world, "n1", "keyspace", name="first")
    world.kill("n4")
    world.timeline.run(3)
    return world


def test_first_cp_keyspace_is_rejected_until_all_members_are_up():
    world = without_n4("ap")
    code, message = refusal(ask(world, "n1", "admin.keyspace", name="ledger", mode="cp"))
    assert code == "no_quorum"
    assert "n4" in message
    world.start("n4")
    world.settle()
    order(world, "n1", "keyspace", name="ledger", mode="cp")


def test_a_further_cp_keyspace_needs_only_a_majority():
    world = without_n4("cp")
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    world.timeline.run(5)
    world.client("n1", keyspace="ledger").put(b"k", b"v")
    assert world.client("n2", keyspace="ledger").get(b"k").values == [b"v"]


def assert_ready_and_serving(world, names):
    nodes = [world.processes[name].node for name in names]
    world.timeline.run(5, until=lambda: not all(node.is_ready() for node in nodes))
    assert [node.unready_reasons() for node in nodes] == [{}] * len(nodes)
    world.client(names[0], keyspace="ledger").put_many(dict.fromkeys(KEYS, b"v"), raise_on_error=True)


@pytest.mark.parametrize("is_first_change", [True, False])
def test_first_cp_keyspace_survives_an_immediate_failure(is_first_change):
    world = settled_world(3, seed=1, partitions=4)
    if not is_first_change:
        order(world, "n1", "keyspace", name="first")
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    world.kill("n3")
    assert_ready_and_serving(world, ["n1", "n2"])
    order(world, "n1", "leave", name="n3", lost=True)


@pytest.mark.parametrize("dead", ["source", "target", "other"])
def test_first_cp_keyspace_survives_a_failure_during_a_move(dead):
    world = settled_world(4, seed=1, partitions=1, gossip_seconds=3.0)
    source, other, via = world.owners("default", b"k")
    order(world, via, "leave", name=source)
    wait_for(world, lambda: world.topology.state.moves)
    order(world, via, "keyspace", name="ledger", mode="cp")
    names = {"source": source, "target": world.name_of(world.topology.state.moves[0].target), "other": other}
    world.kill(names.pop(dead))
    # The source leaves the cluster as soon as the target has finished.
    assert_ready_and_serving(world, [via, names["target"]] if dead == "other" else [via, *names.values()])


def test_voters_and_the_learners_of_an_earlier_release_form_one_group(monkeypatch):
    world = settled_world(3, seed=1, partitions=4)
    for name in ("n2", "n3"):
        monkeypatch.setattr(world.processes[name].node._readiness, "record_document", lambda *arguments: None)
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    world.timeline.run(5)
    world.kill("n1")
    assert_ready_and_serving(world, ["n2", "n3"])


@pytest.mark.parametrize("is_restored", [False, True], ids=["emptied", "restored"])
def test_directory_from_before_the_keyspace_does_not_vote_a_write_away(is_restored, monkeypatch):
    # The peers miss the reports in n2's gossip, so they cannot reveal the rollback.
    monkeypatch.setattr(RollbackDetector, "record_report", lambda *_: None)
    world = settled_world(3, seed=1, partitions=1)
    order(world, "n1", "keyspace", name="first")
    world.timeline.run(1)
    # The copy is from the latest start, so no peer knows that it is outdated.
    disk = deepcopy(world.processes["n2"].disk) if is_restored else MemoryDisk()
    disk.stamped = "another disk"
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    world.timeline.run(3)
    world.kill("n3")
    world.timeline.run(3)
    world.client("n1", keyspace="ledger").put(b"k", b"v")
    world.kill("n1")
    world.start("n3")
    restart(world, "n2", disk, run_seconds=8)
    assert refusal(ask(world, "n3", "get", ks="ledger", key=b"k"))[0] == "no_quorum"
    world.start("n1")
    world.timeline.run(8)
    assert world.client("n3", keyspace="ledger").get(b"k").values == [b"v"]


def test_restored_directory_stores_its_new_voter_id_before_a_peer_can_accept_it():
    world = settled_world(3, seed=1, partitions=1)
    order(world, "n2", "keyspace", name="first")
    restart(world, "n2", restart_with_backup(world, "n2", "backup"), run_seconds=0)
    stored = json.loads(world.processes["n2"].disk.read("topology.json"))
    assert stored["voter"] != world.topology.state.entries[1].voter


@pytest.mark.usefixtures("as_learners")
@pytest.mark.parametrize(("nodes", "dead"), [(4, ["n4"]), (5, ["n4", "n5"])])
def test_groups_that_never_had_a_leader_form_after_a_force_removal(nodes, dead):
    world = settled_world(nodes, seed=1, partitions=16)
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    for name in dead:
        world.kill(name)
    world.timeline.run(10)
    assert not all(world.processes[name].node.is_ready() for name in ("n1", "n2", "n3"))
    order(world, "n1", "leave", name=",".join(dead), lost=True, force=True)
    end_moves(world)
    world.timeline.run(10)
    assert all(world.processes[name].node.is_ready() for name in world.members())
    client = world.client("n1", keyspace="ledger")
    client.put_many(dict.fromkeys(KEYS, b"v"))
    assert [client.get(key).values for key in KEYS] == [[b"v"]] * len(KEYS)


@pytest.mark.usefixtures("as_learners")
@pytest.mark.parametrize(("leaving", "dead"), [(0, [2]), (1, [2]), (2, [0]), (0, [1, 2])])
def test_a_group_that_never_had_a_leader_loses_one_owner_and_decommissions_another(leaving, dead):
    """The departing owner has nothing to hand over until the group has a leader, which needs all of its members."""
    world = settled_world(6, seed=1, partitions=8)
    owners = [world.name_of(node) for node in world.topology.owners[0]]
    via = next(name for name in world.names if name not in owners)
    order(world, via, "keyspace", name="ledger", mode="cp")
    for position in dead:
        world.kill(owners[position])
    world.timeline.run(3)
    order(world, via, "leave", name=owners[leaving])
    order(world, via, "leave", name=",".join(owners[position] for position in dead), lost=True, force=True)
    end_moves(world)
    world.timeline.run(10)
    assert all(world.processes[name].node.is_ready() for name in world.members())
    client = world.client(via, keyspace="ledger")
    client.put_many(dict.fromkeys(KEYS, b"v"))
    assert [client.get(key).values for key in KEYS] == [[b"v"]] * len(KEYS)
