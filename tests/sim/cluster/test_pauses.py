"""Members that pause are late, but a node does not count its own pause as the silence of its peers."""

from functools import partial
from random import Random

import pytest

from kvbus.client.api.options import default_params
from kvbus.client.settings import ClientSettings
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.workloads.script import ScriptOperation
from tests.sim.support.surveys import led_by
from tests.sim.support.worlds import settled_world


def cluster(mode, **options):
    keyspaces = {"default": Keyspace(name="default", mode=mode)}
    return settled_world(3, seed=1, partitions=4, raft_groups=2, keyspaces=keyspaces, run_seconds=12, **options)


def stutter(world, name, seconds):
    """Schedule pauses of about a second, between which the node runs for up to 0.1 s."""
    rng, at = Random(name), world.timeline.now
    while at < world.timeline.now + seconds:
        world.timeline.at(at := at + rng.uniform(0.05, 0.1), lambda: world.pause(name))
        world.timeline.at(at := at + rng.uniform(0.6, 1.2), lambda: world.resume(name))


def outcomes_of_puts(world, seconds, **settings):
    shell, outcomes = world.attach_client((), ClientSettings(routing="topology", **settings), None), []
    for number in range(4 * seconds):
        operation = ScriptOperation("put", default_params("default", 15_000), b"key/%d" % number, b"value")
        operation.resume = outcomes.append
        shell.submit(operation)
        world.timeline.run(0.25)
    world.timeline.run(16)
    assert len(outcomes) == 4 * seconds
    return outcomes


def errors(outcomes):
    return [each for each in outcomes if isinstance(each, ClientError)]


def terms(world):
    return [group.log.term for process in world.processes.values() for group in raft_groups_of(process).values()]


def test_pause_of_all_event_loops_changes_no_leader():
    world = cluster("cp")
    before = terms(world)
    for name in world.names:
        world.hang(name)
    world.timeline.run(5)
    for name in world.names:
        world.resume(name)
        world.timeline.run(0.1)
    assert errors(outcomes_of_puts(world, 1)) == []
    assert terms(world) == before != []


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_node_that_is_stopped_again_and_again_blames_no_peer(mode):
    world = cluster(mode)
    # A reply arrives only after the pause, because the node stops before its round trip has ended.
    world.network.rule([(0, 1), (0, 2)], BadLine(delay=0.1))
    stutter(world, "n1", 20)
    for _ in range(40):
        world.timeline.run(0.5)
        assert world.processes["n1"].node.links.slow_peers() == 0


def test_nodes_that_are_blocked_again_and_again_still_notice_a_slow_peer():
    world = cluster("cp")
    for step in range(40):
        for name in ("n2", "n3"):
            world.timeline.at(at := world.timeline.now + 0.5 * step, partial(world.hang, name))
            world.timeline.at(at + 0.4, partial(world.resume, name))
    world.network.rule([(0, 1), (0, 2), (1, 0), (2, 0)], BadLine(delay=0.7))
    world.timeline.run(15)
    assert [world.processes[name].node.links.slow_peers() for name in ("n2", "n3")] == [1, 1]
    assert led_by(world, "n1") == 0


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("timeout_ms", [1000, 5000])
@pytest.mark.parametrize("stop", [World.pause, World.hang])
def test_higher_failure_timeout_lets_links_and_puts_outlast_longer_pauses(mode, timeout_ms, stop):
    world = cluster(mode, failure_timeouts_ms=dict.fromkeys(["n1", "n2", "n3"], timeout_ms))
    for number, name in enumerate(world.names):
        world.timeline.at(at := world.timeline.now + 1 + 5 * number, partial(stop, world, name))
        world.timeline.at(at + 4, partial(world.resume, name))
    outcomes = outcomes_of_puts(world, 16, failure_timeout_ms=timeout_ms)
    lost_links = sum(process.node.links.lost_total for process in world.processes.values())
    assert lost_links > 0 if timeout_ms == 1000 else (errors(outcomes), lost_links) == ([], 0)


@pytest.mark.parametrize("timeouts_ms", [(1000, 1000, 1000), (1000, 5000, 1000), (5000, 1000, 5000), (5000,) * 3])
def test_dead_leader_is_replaced_within_two_of_the_longest_failure_timeouts(timeouts_ms):
    world = cluster("cp", failure_timeouts_ms=dict(zip(["n1", "n2", "n3"], timeouts_ms, strict=True)))
    world.kill(leader := next(name for name in world.names if led_by(world, name)))
    world.timeline.run(2 * max(timeouts_ms) / 1000 + 0.1)
    assert sum(led_by(world, name) for name in world.names if name != leader) == 2


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_node_that_runs_steadily_notices_no_pause(mode):
    world = cluster(mode)
    assert errors(outcomes_of_puts(world, 3)) == []
    world.kill("n3")
    outcomes_of_puts(world, 3)
    assert [world.processes[name].node.links.own_pauses.total_seconds for name in ("n1", "n2")] == [0, 0]
