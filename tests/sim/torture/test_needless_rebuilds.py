"""The checker ``rebuilds`` accepts the rebuild of a new node only if a restarted peer cannot tell it from an image."""

import pytest

from kvbus.identity.handshake import Handshake
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.swarm.losses import Losses
from tests.sim.membership import end_moves, world_of, write


def restart(world, name):
    world.kill(name)
    world.timeline.run(0.2)
    world.start(name)


def join_with_restarts(restarted_peer):
    """Let n4 crash while only n1 has dialled it. Return the cluster after the join, and the checker."""
    world = world_of(3, 0)
    write(world, "n1", b"1")
    losses = Losses(world, FaultInjector(world))

    def poll():
        losses.poll()
        world.timeline.at(world.timeline.now + 0.1, poll)

    poll()
    blocked = [link for peer in ("n2", "n3") for link in (("n4", peer), (peer, "n4"))]
    world.join("n4", lambda: world.firewall([*blocked, ("n4", "n1")]))
    world.timeline.run(3)
    world.kill("n4")
    restart(world, restarted_peer)
    world.heal()
    world.firewall(blocked)
    world.start("n4")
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
