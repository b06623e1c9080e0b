"""Counters, sets and maps keep their guarantees through network partitions, kills and rebalancing."""

from io import StringIO
from random import Random

import pytest
from rich.console import Console

from kvbus.cli.demo import cart
from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from kvbus.torture.checks.typed import check_typed
from kvbus.torture.plan import BOTH_MODES, SWARM, Fault, Plan
from kvbus.torture.run import run_plan
from kvbus.torture.workloads.typed import TypedOperations
from tests.sim.support.worlds import settled_world
from tests.typed_calls import perform


def test_no_update_is_lost_or_counted_twice_in_either_mode():
    faults = (
        Fault(1.0, "join", {"node": "n5"}),
        Fault(3.0, "replace_disk", {"node": "n2"}),
        Fault(8.0, "partition", {"sides": "n1 | n2,n3,n4,n5"}),
        Fault(12.0, "heal"),
        Fault(13.0, "kill", {"node": "n3"}),
        Fault(16.0, "start", {"node": "n3"}),
    )
    plan = Plan(seed=1, theme=SWARM, mode=BOTH_MODES, nodes=4, spare_nodes=1, workloads=("typed",), faults=faults)
    result = run_plan(plan)
    assert [each.reason for each in result.failed()] == []
    assert next(each.judged for each in result.verdicts if each.checker == "typed") > 300


SLOW_RING = tuple(
    Fault(0.0, "degrade_links", {"directions": link, "delay": 0.5}) for link in ("n2 -> n1", "n3 -> n2", "n1 -> n3")
)
BRIDGE = (Fault(0.0, "partition", {"sides": "n1,n3 | n2,n3"}),)


@pytest.mark.parametrize("faults", [SLOW_RING, BRIDGE], ids=["delays", "bridge"])
def test_removals_hold_while_replicas_lag(faults):
    plan = Plan(seed=1, theme=SWARM, nodes=3, seconds=10.0, rate=100.0, workloads=("typed",), faults=faults)
    assert [each.reason for each in run_plan(plan).failed()] == []


def test_concurrent_increment_does_not_restore_deleted_increments():
    world = settled_world(3, seed=1, partitions=4, keyspaces={"default": Keyspace(name="default", typed=True)})
    lone, majority = (world.client(name) for name in ("n1", "n2"))
    lone.incr("visits", 5)
    world.timeline.run(1)
    world.partition("n1 | n2,n3")
    world.timeline.run(3)
    majority.delete("visits")
    lone.incr("visits", 1)
    world.heal()
    world.timeline.run(3)
    assert majority.get("visits").values == [b"1"]


def test_the_cart_of_the_demo_merges():
    keyspaces = {"default": Keyspace(name="default"), cart.KEYSPACE: Keyspace(name=cart.KEYSPACE, **cart.SETTINGS)}
    world, printed = World(3, seed=1, partitions=4, keyspaces=keyspaces), StringIO()
    world.settle()
    lone, majority = (world.client(name) for name in ("n1", "n2"))
    cart.create(lone)
    world.partition("n1 | n2,n3")
    world.timeline.run(3)
    cart.change_on_both_sides(lone, majority)
    world.heal()
    world.timeline.run(3)
    cart.show_merged(lone, Console(file=printed, width=120))
    assert "merged by itself into beer, wine" in printed.getvalue()


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_the_calls_of_the_blocking_client_pass_the_checker(mode):
    world = settled_world(
        3, seed=1, partitions=4, keyspaces={"default": Keyspace(name="default", mode=mode, typed=True)}, run_seconds=3
    )
    client, source = world.client(), TypedOperations(Random(1), mode)
    for operation in [each for _ in range(100) for each in source.draw()] + source.final_reads():
        world.timeline.run(0.01)
        perform(client, mode, operation, lambda: world.timeline.now)
    assert check_typed(source.history, is_linearizable=mode == "cp").details == ()
