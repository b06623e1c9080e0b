"""Generated restarts of a whole cluster while every node is starved of CPU.

The replicas in a copied data directory are learners, so each election and each commit needs all members. Starved nodes
interrupt both at arbitrary points. No such point may leave a group stuck after the starvation has ended.
"""

from itertools import permutations
from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.ports.engine import EngineSettings
from kvbus.sim.network import BadLine
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


GROUPS = 16
KEYSPACES = {"default": Keyspace(name="default", mode="cp"), "carts": Keyspace(name="carts")}
KEYS = [b"%d" % number for number in range(6 * GROUPS)]
RECOVERY_SECONDS = 15
"""A candidate that has seen late votes waits for up to 10 s, and one further election follows."""


def replicas(world, name):
    return world.processes[name].node.modes["cp"].groups


def write_without_n3(world, rng):
    """Leave n3 behind, so that it needs entries in most groups and a snapshot in two. Return the lasting values."""
    values = dict.fromkeys(KEYS, b"old")
    with world.client("n1") as client:
        client.put_many(values, raise_on_error=True)
        world.kill("n3")
        world.timeline.run(4)
        changed, expiring = rng.sample(KEYS, GROUPS), rng.sample(KEYS, GROUPS // 2)
        client.put_many(dict.fromkeys(changed, b"new"), raise_on_error=True)
        client.put_many(dict.fromkeys(expiring, b"brief"), ttl_ms=10_000, raise_on_error=True)
    world.timeline.run(1)
    for group_id in rng.sample(range(GROUPS), 2):
        for name in ("n1", "n2"):
            replicas(world, name)[group_id].log.abandon_lagging_members()
    return values | dict.fromkeys(changed, b"new") | dict.fromkeys(expiring)


def stop_all(world):
    for name, process in world.processes.items():
        if process.is_up:
            world.stop(name)
    wait_for(world, lambda: not any(process.is_up for process in world.processes.values()))


def start_starved(world, rng):
    """Start all nodes, and return when the pauses of their event loops and the faults of their links have ended."""
    timeline, longest_pause = world.timeline, rng.choice([0.3, 0.6, 1.0, 2.0])
    ends_at = timeline.now + rng.uniform(8, 25)

    def pause(name):
        if timeline.now < ends_at:
            world.hang(name)
            resumes_at = min(timeline.now + rng.uniform(0, longest_pause), ends_at)
            timeline.at(resumes_at, lambda: world.resume(name))
            timeline.at(resumes_at + rng.choice([0.01, 0.05, 0.3]), lambda: pause(name))

    line = rng.choice([BadLine(), BadLine(loss=0.2), BadLine(duplicate=0.2, overtake=0.3, jitter=0.5)])
    world.rule(list(permutations(world.names, 2)), line)
    for name in rng.sample(world.names, 3):
        world.start(name)
        world.processes[name].set_sync_seconds((0.001, rng.choice([0.01, 0.2, 1.0])))
        pause(name)
        timeline.run(rng.uniform(0, 2))
    timeline.run(ends_at - timeline.now)
    world.heal()
    for process in world.processes.values():
        process.set_sync_seconds((0.001, 0.002))


def check_recovery(world, values):
    world.timeline.run(RECOVERY_SECONDS)
    for name in world.names:
        assert [group_id for group_id, each in replicas(world, name).items() if not each.log.is_voter] == []
        with world.client(name) as client:
            for stale in (False, True):
                replies = client.get_many(KEYS, stale=stale, raise_on_error=True)
                assert dict(zip(KEYS, (reply.value for reply in replies), strict=True)) == values


@pytest.mark.parametrize("seed", range(6))
def test_every_group_recovers_after_a_starved_start(seed):
    rng, storage = Random(seed), EngineSettings(memory_bytes=64 << 20)
    world = settled_world(
        3, seed=seed, partitions=GROUPS, raft_groups=GROUPS, keyspaces=KEYSPACES, storage=storage, run_seconds=2
    )
    values = write_without_n3(world, rng)
    stop_all(world)
    world.skip_directory_wait()
    for process in world.processes.values():
        process.disk.stamped = "a copy"
    start_starved(world, rng)
    if seed % 2:
        # The second start can find voters and learners in one group.
        stop_all(world)
        start_starved(world, rng)
    check_recovery(world, values)

    # A leader that has stopped replicating to one follower would still serve, but that follower would stay behind.
    values = dict.fromkeys(KEYS, b"last")
    with world.client() as client:
        client.put_many(values, raise_on_error=True)
    check_recovery(world, values)
