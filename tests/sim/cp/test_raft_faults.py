"""Tests for bugs that other Raft implementations had, with the faults that exposed them."""

from collections.abc import Callable
from itertools import count

import pytest

from kvbus.ports.raft_log import HardState
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import run_plan
from tests.sim.support.raft_world import GROUP, RaftWorld


def has_more_leaders_than(world: RaftWorld, known: int) -> Callable[[], bool]:
    return lambda: len(world.leaders) > known


def is_led_by_another(world: RaftWorld, old: int) -> Callable[[], bool]:
    return lambda: world.leader() not in (old, None)


def isolate(world: RaftWorld, node: int) -> None:
    world.cut = {frozenset((node, other)) for other in range(len(world.disks)) if other != node}


@pytest.mark.parametrize("seed", range(20))
def test_power_failures_during_elections_give_no_term_two_leaders(seed: int) -> None:
    """PySyncObj #84: a vote was sent before it was durable. The simulator checks the invariants after every step."""
    world = RaftWorld(3, seed=seed)
    for _ in range(8):
        # One voter decides between two candidates that cannot reach each other, and then loses its unsynced data.
        voter = world.rng.randrange(3)
        world.cut = {frozenset(node for node in range(3) if node != voter)}
        world.time.run(8, until=has_more_leaders_than(world, len(world.leaders)))
        world.crash(voter)
        isolate(world, max(world.leaders.items())[1])
        world.start(voter)
        world.time.run(world.rng.uniform(0, 4))
        world.cut = set()
        for node in world.rng.sample(range(3), 2):
            world.crash(node)
            world.start(node)
    world.wait_for_leader()
    assert len(world.leaders) > 3


def assert_no_read_was_stale(world: RaftWorld) -> None:
    """Check each read against its token, which is the highest applied index at the time of the request."""
    assert [(node, token, seen) for node, token, seen in world.read if seen < token] == []


@pytest.mark.parametrize("seed", range(20))
def test_reads_right_after_an_election_see_all_committed_entries(seed: int) -> None:
    """etcd #7331: a new leader served ReadIndex before it had committed an entry of its own term."""
    world = RaftWorld(3, seed=seed)
    for _ in range(6):
        leader = world.wait_for_leader()
        for number in range(5):
            world.propose(leader, b"%d" % number)
        world.time.run(world.rng.uniform(0, 0.05))
        isolate(world, leader)
        world.time.run(8, until=is_led_by_another(world, leader))
        new = world.leader()
        assert new is not None
        for _ in range(10):
            if world.groups[new].leader_state is not None:
                world.ask(new, len(world.history))
            world.time.run(0.002)
        world.cut = set()
    world.time.run(3)
    assert len(world.read) > 20
    assert_no_read_was_stale(world)


@pytest.mark.parametrize("seed", range(20))
def test_late_and_duplicate_heartbeat_responses_confirm_no_read(seed: int) -> None:
    """etcd #20418: responses to earlier heartbeats were accepted as the confirmation of a later read."""
    world = RaftWorld(3, seed=seed)
    world.doubled = 0.5
    for _ in range(4):
        old = world.wait_for_leader()
        world.time.run(2)
        isolate(world, old)
        world.time.run(5, until=is_led_by_another(world, old))
        world.propose(world.wait_for_leader(), b"new")
        for _ in range(10):
            world.time.run(0.1)
            if world.groups[old].leader_state is not None:
                world.ask(old, len(world.history))
        world.cut = set()
        world.time.run(1)
    assert_no_read_was_stale(world)


@pytest.mark.parametrize("seed", range(10))
def test_nodes_at_different_terms_elect_a_leader_within_three_timeouts(seed: int) -> None:
    """etcd #8243, #8501: with pre-vote, neither the node with the full log nor the one with the higher term won."""
    world = RaftWorld(3, seed=seed)
    leader = world.wait_for_leader()
    behind = (leader + 1) % 3
    isolate(world, behind)
    world.propose(leader, b"x")
    world.time.run(1)
    # The node that lacks the entry has the highest term. The leader crashes when the network heals.
    world.engines[behind].raft_log.save_hard_state(GROUP, HardState(40 + seed, 0))
    world.engines[behind].commit()
    world.crash(behind)
    world.crash(leader)
    world.cut = set()
    world.start(behind)
    assert world.wait_for_leader(3 * 2.0) not in (leader, behind)


@pytest.mark.parametrize("seed", range(3))
def test_kills_during_commits_apply_every_entry_exactly_once(seed: int) -> None:
    """etcd #13766: the applied index was not written atomically with the data."""
    times, names = count(1), ["n1", "n2", "n3"]
    faults = [
        fault
        for step, at in zip(range(6), times, strict=False)
        for name in (names[(step + seed) % 3], names[(step * 2 + 1) % 3])
        for fault in (
            Fault(float(at), "crash_in_commit", {"node": name, "loses_power": step % 2 == 0}),
            Fault(at + 0.5, "start", {"node": name}),
        )
    ]
    result = run_plan(Plan(seed=seed, mode="cp", nodes=3, seconds=7.0, keys=2, partitions=1, faults=tuple(faults)))
    assert [f"{verdict.checker}: {verdict.reason}" for verdict in result.failed()] == []
