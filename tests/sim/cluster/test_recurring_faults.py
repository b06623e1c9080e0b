"""A member whose fault comes and goes is on probation, operators see it, and it regains its share after the repair."""

import pytest

from kvbus.cli.status.findings import findings, member_state, restart_warnings
from kvbus.core.health.signals import PROBATION_SECONDS, Impairment
from kvbus.core.keyspace import Keyspace
from kvbus.sim.network import BadLine
from tests.machine_steps import put
from tests.sim.support.surveys import led_by, survey_of
from tests.sim.support.worlds import settled_world

WAYS = [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1")]


def cluster(mode="cp"):
    keyspaces = {"default": Keyspace(name="default", mode=mode)}
    return settled_world(3, seed=1, partitions=8, raft_groups=8, keyspaces=keyspaces, run_seconds=3)


def states(world):
    survey = survey_of(world)
    return [member_state(node, survey.reports[node.name]).name for node in survey.members]


def repeat(world, fail, recover, times=3):
    for _ in range(times):
        fail("n1")
        world.timeline.run(3)
        recover("n1")
        world.timeline.run(3)


def clients_of_n1(world):
    shells = [world.open_shell(routing="topology") for _ in range(9)]
    for shell in shells:
        shell.submit(put(b"key"))
    world.timeline.run(1)
    return sum(shell.machine.links.is_usable("sim://n1", world.timeline.now) for shell in shells)


@pytest.mark.parametrize("fault", ["partition", "kill", "hang"])
def test_flapping_member_is_named_and_avoided_until_it_has_worked_for_a_while(fault):
    world = cluster()
    share = led_by(world, "n1")
    recoveries = {"partition": lambda name: world.heal(), "kill": world.start, "hang": world.resume}
    repeat(world, getattr(world, fault), recoveries[fault])
    world.timeline.run(20)
    assert states(world) == ["flapping", "up", "up"]
    assert [each.name for each in findings(survey_of(world)) if each.about == "member"] == ["n1"]
    assert (led_by(world, "n1"), clients_of_n1(world)) == (0, 0)
    world.timeline.run(4 * PROBATION_SECONDS - 10)
    assert states(world) == ["up"] * 3
    assert (led_by(world, "n1"), clients_of_n1(world)) == (share, 9)


def test_announced_stops_start_no_probation_and_cause_only_a_warning():
    world = cluster()
    share = led_by(world, "n1")
    repeat(world, world.stop, world.start, times=1)
    world.timeline.run(5)
    assert led_by(world, "n1") == share
    repeat(world, world.stop, world.start, times=2)
    assert not any(process.node.links.marked[Impairment.PROBATION] for process in world.processes.values())
    assert states(world) == ["restarting", "up", "up"]
    assert (findings(survey := survey_of(world)), len(restart_warnings(survey))) == ([], 1)


def test_slow_member_is_named_and_gives_up_its_groups():
    world = cluster()
    world.rule(WAYS, BadLine(delay=0.3))
    world.timeline.run(8)
    assert (states(world), led_by(world, "n1")) == (["slow", "up", "up"], 0)


def test_member_whose_flush_hangs_is_named_and_stops_throttling_the_others():
    world = cluster("ap")
    process, client = world.processes["n1"], world.client("n2")
    process.slow_worker_down(1e9)
    for number in range(5):
        client.put(b"%d" % number, b"v")
        process.run_maintenance("flush")
        world.timeline.run(0.1)
    budget = world.processes["n2"].node.pacer.incoming
    world.timeline.run(1)
    assert budget.bytes_per_second
    world.timeline.run(32)
    assert not budget.bytes_per_second
    assert states(world) == ["cannot flush", "up", "up"]


def test_node_that_restarts_behind_a_broken_link_becomes_ready_promptly():
    world = cluster()
    world.cut(WAYS[:2])
    world.timeline.run(8)
    world.stop("n2")
    world.timeline.run(12)
    world.start("n2")
    world.timeline.run(5)
    assert world.processes["n2"].node.is_ready()
