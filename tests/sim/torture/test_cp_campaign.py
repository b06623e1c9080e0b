"""Complete torture runs of CP keyspaces under every kind of fault."""

import pytest

from kvbus.sim.world import World
from kvbus.torture.nemesis import THEMES, draw_plan
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import run_plan

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("seed", range(len(THEMES)))
def test_cp_guarantees_hold_in_every_theme(seed: int) -> None:
    result = run_plan(draw_plan(seed, mode="cp", seconds=2.0))
    assert [f"{verdict.checker}: {verdict.reason} {verdict.details}" for verdict in result.failed()] == []
    assert result.operations > 100


def test_majority_serves_its_clients_and_the_minority_rejects_requests() -> None:
    cut = (Fault(0.1, "partition", {"sides": "n1 | n2,n3"}), Fault(12.0, "heal"))
    result = run_plan(Plan(seed=1, mode="cp", nodes=3, seconds=12.0, rate=5.0, faults=cut))
    assert result.failed() == []
    begun = result.history.operations[0].start
    late = [each for each in result.history.operations if 7.0 < each.start - begun < 11.0]
    answered = {name: {each.answered for each in late if each.node == name} for name in ("n1", "n2", "n3")}
    assert answered == {"n1": {False}, "n2": {True}, "n3": {True}}
    assert {each.error for each in late if each.node == "n1"} == {"no_quorum"}


def test_full_disk_leaves_no_partition_without_a_leader() -> None:
    """Each node's disk is full in turn. The other nodes serve all requests, including those sent to the full node."""
    faults = tuple(
        fault
        for number in range(3)
        for fault in (
            Fault(0.5 + 9 * number, "fill_disk", {"node": f"n{number + 1}"}),
            Fault(8.0 + 9 * number, "repair_disk", {"node": f"n{number + 1}"}),
        )
    )
    seen: list[World] = []
    plan = Plan(seed=2, mode="cp", nodes=3, seconds=27.0, rate=5.0, partitions=2, faults=faults)
    result = run_plan(plan, watch=seen.append)
    assert result.failed() == []
    begun = result.history.operations[0].start
    steady = [
        each for each in result.history.operations if 5.0 < (each.start - begun - 0.5) % 9 < 7.0 and not each.final
    ]
    refused = [each.describe() for each in steady if not each.answered]
    assert len(steady) > 50
    assert refused == []


def test_deposed_leader_with_a_slow_clock_serves_no_stale_read() -> None:
    """The old leader still considers itself the leader long after the other nodes have elected a new one."""
    faults: list[Fault] = []
    for number, name in enumerate(("n1", "n2", "n3")):
        begin = 0.5 + 8 * number
        faults += [
            Fault(begin, "set_clock_rate", {"node": name, "rate": 0.2}),
            Fault(begin, "partition", {"sides": name}),
            Fault(begin + 5, "heal"),
            Fault(begin + 5, "set_clock_rate", {"node": name, "rate": 1.0}),
        ]
    result = run_plan(Plan(seed=3, mode="cp", nodes=3, seconds=25.0, keys=2, faults=tuple(faults)))
    assert result.failed() == []


def test_restored_target_does_not_regain_its_vote_from_the_source() -> None:
    faults = (
        Fault(1.473, "copy_disk", {"node": "n2"}),
        Fault(1.905, "leave", {"node": "n5"}),
        Fault(2.095, "partition", {"sides": "n4"}),
        Fault(4.692, "heal"),
        Fault(5.474, "leave", {"node": "n4"}),
        Fault(7.717, "restore_disk", {"node": "n2"}),
    )
    plan = Plan(
        seed=22, mode="cp", nodes=5, partitions=4, raft_groups=2, seconds=10.0, rate=20.0, keys=8, faults=faults
    )
    assert run_plan(plan).failed() == []
