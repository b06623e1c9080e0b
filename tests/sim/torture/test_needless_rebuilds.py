"""The checker ``rebuilds`` accepts the rebuild of a new node only if a restarted peer cannot tell it from an image."""

import pytest

from kvbus.identity.handshake import Handshake
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.operator import Operator
from tests.sim.support.membership import end_moves, world_of, write


def restart(world, name):
    world.kill(name)
    world.timeline.run(0.2)
    world.start(name)


def join_with_restarts(restarted_peer):
    """Let n4 crash while only n1 has dialled it. Return the cluster after the join, and the checker.

    The checker's first poll follows the restarts, as it does if they all happen between two polls.
    """
    world = world_of(3, 0)
    write(world, "n1", b"1")
    operator = Operator(Plan(seed=0, nodes=3), world, lambda name, mode: None)
    operator.retire()
    losses = operator.losses

    def poll():
        losses.poll()
        world.timeline.at(world.timeline.now + 0.1, poll)

    blocked = [link for peer in ("n2", "n3") for link in (("n4", peer), (peer, "n4"))]
    operator.apply(Fault(0.0, "join", {"node": "n4"}))
    world.timeline.run(30, until=lambda: "n4" in world.processes)
    world.firewall([*blocked, ("n4", "n1")])
    world.timeline.run(3)
    world.kill("n4")
    restart(world, restarted_peer)
    world.heal()
    world.firewall(blocked)
    world.start("n4")
    poll()
    world.timeline.run(3)
    world.heal()
    end_moves(world)
    world.timeline.run(10)
    return world, losses


@pytest.mark.parametrize(("restarted_peer", "is_rebuilt"), [("n1", True), ("n3", False)])
def test_only_a_restarted_peer_that_has_met_the_node_excuses_a_rebuild(restarted_peer, is_rebuilt, monkeypatch):
    world, losses = join_with_restarts(restarted_peer)
    assert bool(world.processes["n4"].assembly.handshake.rebuilt_in) is is_rebuilt
    assert losses.verdict().passed

    monkeypatch.setattr(Handshake, "needs_rebuild", lambda self, hello: hello.name == "n4")
    restart(world, "n4")
    world.timeline.run(15)
    assert losses.verdict().reason == "n4 was rebuilt without a loss: a peer asked for it"


def test_a_failing_disk_does_not_excuse_the_rebuild_of_a_node_that_has_joined(monkeypatch):
    world = world_of(3, 0)
    write(world, "n1", b"1")
    operator = Operator(Plan(seed=0, nodes=3), world, lambda name, mode: None)
    operator.retire()
    operator.apply(Fault(0.0, "fail_fsync", {"node": "n2"}))
    operator.heal()

    monkeypatch.setattr(Handshake, "needs_rebuild", lambda self, hello: hello.name == "n2")
    restart(world, "n2")
    for _ in range(150):
        world.timeline.run(0.1)
        operator.losses.poll()
    assert operator.losses.verdict().reason == "n2 was rebuilt without a loss: a peer asked for it"
