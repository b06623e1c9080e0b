"""A node whose write-ahead log lost its tail starts, and the other replicas rebuild it, also during a rebalance."""

import pytest

from kvbus_modes.cp.rebalancing.rebalancer import CpRebalancer
from kvbus_modes.cp.rebalancing.target import TransferTarget
from tests.sim.support.log_tails import lose_tail
from tests.sim.support.rebalancing import (
    VALUES,
    assert_readable,
    assert_replicas_have,
    cluster,
    finish,
    leave,
    replicas_of,
    roles,
    wait_for,
    write,
)
from tests.sim.support.restarts import restart

NEWER = {key: value[::-1] for key, value in list(VALUES.items())[:50]}


@pytest.mark.parametrize("phase", ["copying", "taking over", "taken over"])
@pytest.mark.parametrize("role", ["source", "target", "other"])
@pytest.mark.parametrize(
    ("mode", "flushes", "kept"), [("cp", True, 0), ("cp", True, 0.5), ("cp", False, 0.7), ("ap", False, 0.7)]
)
def test_a_rebalance_finishes_after_a_node_lost_its_log_tail(mode, flushes, kept, role, phase):
    world = cluster(mode)
    (other, _, source), target = roles(world)
    write(world, NEWER, other)
    leave(world, source)
    target_mode = world.processes[target].node.modes[mode]
    if phase == "copying":
        wait_for(world, lambda: target_mode.has_copied(0))
    else:
        wait_for(world, lambda: world.processes[target].topology.state.moves)
    if phase == "taken over":
        wait_for(world, lambda: target_mode.has_taken(0))
    lose_tail(world, {"source": source, "target": target, "other": other}[role], kept, flushes=flushes)
    finish(world)
    assert_replicas_have(world, VALUES | NEWER)


def accept_loss(world):
    wait_for(world, lambda: world.topology.lost_groups)
    world.change_members("admin.accept_loss", {})
    wait_for(world, lambda: not world.topology.lost_groups)
    world.timeline.run(5)


@pytest.mark.parametrize("kept", [0, 0.5])
def test_sole_replica_that_lost_its_log_tail_serves_its_tables_with_consent(kept):
    world = cluster("cp", 1, replicas=1)
    write(world, NEWER)
    revision = world.client("n1").put(b"last", b"1").rev
    lose_tail(world, "n1", kept)
    accept_loss(world)
    assert_replicas_have(world, VALUES | NEWER)
    assert world.client("n1").put(b"last", b"2").rev > revision


def test_a_source_that_may_have_lost_votes_passes_on_its_writes_but_not_its_vote(monkeypatch):
    world = cluster("cp", 2, replicas=1)
    (source,), target = roles(world)
    leave(world, source)
    wait_for(world, lambda: replicas_of(world, target).rebalancer.has_copied(0))
    with monkeypatch.context() as patch:
        patch.setattr(TransferTarget, "handle_response", lambda *given: None)
        write(world, NEWER, source)
        wait_for(world, lambda: replicas_of(world, source).rebalancer.source.stopped)
        world.kill(source)
        world.processes[source].disk.stamped = "restored from a backup"
        world.start(source)
    wait_for(world, lambda: replicas_of(world, target).groups)
    assert replicas_of(world, target).groups[0].log.learner_generation
    # The target cannot know that the restored directory of the only replica had every write.
    accept_loss(world)
    finish(world)
    assert_readable(world, VALUES | NEWER)


def test_a_target_that_lost_its_votes_does_not_take_over_the_vote_of_its_source_again(monkeypatch):
    monkeypatch.setattr(CpRebalancer, "has_taken", lambda *given: False)
    world = cluster("cp")
    (*others, source), target = roles(world)
    leave(world, source)
    wait_for(world, lambda: replicas_of(world, target).groups)
    world.timeline.run(1)
    for name in others:
        world.kill(name)
    lose_tail(world, target, 0)
    world.timeline.run(1)
    restart(world, target)
    assert replicas_of(world, target).groups[0].log.learner_generation
