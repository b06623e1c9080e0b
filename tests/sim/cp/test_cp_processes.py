"""CP keyspaces on simulated processes: the cost of an idle node, and the effect of a clean stop on clients."""

import pytest

from kvbus.cluster.clock import CLOCK_FRAME_KINDS
from kvbus.core.keyspace import Keyspace
from kvbus.core.types import NodeIndex
from kvbus.sim.process import Process
from kvbus.sim.world import World

KEYSPACES = {"default": Keyspace(name="default", mode="cp", n=3, r=2, w=2)}


def led(world: World, name: str) -> int:
    return world.processes[name].node.modes["cp"].status()["leaders"]


@pytest.mark.parametrize(("groups", "leading"), [(64, [21, 21, 22]), (8, [2, 3, 3])])
def test_idle_groups_spread_their_leaders_and_share_steps_and_frames(
    monkeypatch: pytest.MonkeyPatch, groups: int, leading: list[int]
) -> None:
    world = World(
        3, seed=1, keyspaces=KEYSPACES, partitions=64, raft_groups=groups, gossip_seconds=1000, repair_seconds=1000
    )
    world.timeline.run(10)
    assert sorted(led(world, name) for name in world.names) == leading
    came: list[bytes] = []
    take = Process.receive_frames

    def counted(process: Process, peer: NodeIndex, frames: list[bytes]) -> None:
        came.extend(frames)
        take(process, peer, frames)

    monkeypatch.setattr(Process, "receive_frames", counted)
    steps = world.trace.steps
    world.timeline.run(10)
    # A round takes 0.3 s. It consists of one timer step, two heartbeats from peers and two responses.
    rounds = 34
    clock_frames = sum(frame[:1] in CLOCK_FRAME_KINDS for frame in came)
    # Each node queries the clocks of its two peers every 5 s.
    assert clock_frames <= 3 * 2 * 2 * 2
    assert len(came) - clock_frames <= 3 * rounds * 4
    assert world.trace.steps - steps <= 3 * (rounds * 5 + 10 * 2)


@pytest.mark.parametrize("seed", range(5))
def test_clean_stop_transfers_leadership_so_clients_wait_for_no_election(seed: int) -> None:
    world = World(3, seed=seed, keyspaces=KEYSPACES)
    world.timeline.run(10)
    client = world.client("n2")
    client.put(b"k", b"v")
    assert led(world, "n1") > 0
    world.stop("n1")
    slowest = 0.0
    for number in range(300):
        begun = world.timeline.now
        client.put(b"%d" % number, b"v")
        slowest = max(slowest, world.timeline.now - begun)
        world.timeline.run(0.01)
    assert not world.processes["n1"].is_up
    assert slowest < 0.2
