"""The queries that a cluster clock sends."""

from kvbus.cluster.clock import ClusterClock
from kvbus.core.links import Links
from kvbus.core.tick import Effects, Tick
from kvbus.sim.world import World

TRUE_MS, WRONG_MS = 1_770_000_000_000, 1_800_000_000_000


def test_newly_confirmed_node_corrects_its_peers_before_it_can_forward_a_write():
    world, clocks = World(3), []
    for me in range(3):
        links = Links(me, 3)
        for peer in {0, 1, 2} - {me}:
            links.set(peer, True)
        clocks.append(ClusterClock(world.topology, links, world.names))

    def step(me, sender=0, frames=()):
        tick, out = Tick(1.0, WRONG_MS if me == 2 else TRUE_MS), Effects()
        tick.frames = [(sender, frame) for frame in frames]
        clocks[me].read(tick.now, tick.wall_ms)
        clocks[me].exchange(tick, out)
        return out.peer_frames

    replies = step(1, 0, step(0)[1])[0]
    step(2, 0, step(0, 1, replies).get(2, ()))
    assert clocks[2].time_ms == TRUE_MS
