"""``admin.leave`` with ``cancel``."""

import pytest

from kvbus.core.topology import changes
from kvbus.sim.world import World
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.rebalancing import VALUES, assert_replicas_have, cluster, finish, leave, roles, wait_for
from tests.sim.support.worlds import settled_world


def test_an_immediate_cancel_moves_nothing():
    first = World(5, partitions=64).topology.state
    leaving = changes.decommission(first, "n4")
    cancelled = changes.cancel_decommission(leaving, "n4")
    assert changes.pending_moves(leaving)
    assert (changes.pending_moves(cancelled), cancelled.entries) == ([], first.entries)
    assert changes.cancel_decommission(cancelled, "n4") is cancelled


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_member_that_has_lost_replicas_gets_its_share_back(mode):
    world = cluster(mode, partitions=4)
    leave(world, "n4")
    wait_for(world, lambda: bool(world.topology.state.moves))
    leave(world, "n4", cancel=True)
    finish(world)
    assert [sum(node in row for row in world.topology.owners) for node in range(4)] == [3, 3, 3, 3]
    assert_replicas_have(world, VALUES)


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_target_copies_again_after_a_cancelled_leave(mode, monkeypatch):
    world = cluster(mode, 2, replicas=1)
    (source,), target = roles(world)
    with monkeypatch.context() as patch:
        # The target finishes its copy but does not take the partition over.
        patch.setattr(changes, "advance_moves", lambda document, **_: document)
        leave(world, source)
        wait_for(world, lambda: world.processes[target].node.modes[mode].has_copied(0))
        leave(world, source, cancel=True)
        wait_for(world, world.processes[target].node.modes[mode].holds_nothing)
    leave(world, source)
    finish(world)
    assert world.members() == [target]
    assert_replicas_have(world, VALUES)


def test_a_leave_that_waits_for_a_member_that_is_down_can_be_cancelled():
    world = cluster("ap")
    owners, target = roles(world)
    assert ask(world, "n1", "admin.keyspace", name="other")["ok"]
    world.kill(target)
    leave(world, owners[0])
    leave(world, owners[0], cancel=True)
    assert (world.leaving(), world.is_rebalancing()) == ([], False)


def test_cancel_is_refused_when_it_cannot_work():
    world = settled_world(5, seed=1, partitions=4)
    leave(world, "n5")
    finish(world)
    world.kill("n4")
    leave(world, "n2")
    for fields, code, message in [
        ({"name": "n5"}, "bad_request", "n5 has already left"),
        ({"name": "n9"}, "bad_request", "no member is called 'n9'"),
        ({"name": "n2", "lost": True}, "bad_request", "omit lost and force"),
        ({"name": "n2", "cancel": 1}, "bad_request", "cancel must be true or false"),
    ]:
        found = refusal(ask(world, "n1", "admin.leave", **{"cancel": True, **fields}))
        assert found[0] == code
        assert message in found[1]
    assert world.leaving() == ["n2"]
