"""New Raft groups need all of their members for the first election, so a member that is down must not block them."""

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.membership import KEYS, end_moves
from tests.sim.node_requests import ask, order, refusal
from tests.sim.worlds import settled_world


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
