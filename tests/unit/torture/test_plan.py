"""Torture plans: generation, serialization and shrinking."""

import json

import pytest

from kvbus.errors import ConfigError
from kvbus.torture.campaign import parse_seeds
from kvbus.torture.liveness.draw import draw_liveness_plan
from kvbus.torture.nemesis import THEMES, draw_plan
from kvbus.torture.plan import FAULT_FIELDS, Fault, Plan, read_plan
from kvbus.torture.shrink import shrink
from kvbus.torture.swarm.draw import draw_swarm_plan


@pytest.mark.parametrize("seed", range(4 * len(THEMES)))
def test_plan_round_trips(seed: int) -> None:
    plan = draw_plan(seed)
    assert read_plan(plan.to_json()) == plan
    assert draw_plan(seed) == plan


def test_every_fault_kind_except_job_specific_ones_is_drawn_by_some_seed() -> None:
    drawn = {fault.kind for seed in range(200) for mode in ("ap", "cp") for fault in draw_plan(seed, mode=mode).faults}
    drawn |= {fault.kind for seed in range(200) for fault in draw_swarm_plan(seed).faults}
    drawn |= {fault.kind for seed in range(20) for fault in draw_liveness_plan(seed).faults}
    assert drawn == set(FAULT_FIELDS)


def test_swarm_plans_read_back_equal_and_cover_every_cluster_shape():
    plans = [draw_swarm_plan(seed) for seed in range(200)]
    assert [read_plan(plan.to_json()) for plan in plans] == plans
    assert {plan.mode for plan in plans} == {"ap", "cp", "both"}
    assert {1, 2, 10} <= {plan.nodes for plan in plans}
    assert any("witness" in plan.layout for plan in plans)


def test_liveness_plans_read_back_equal():
    plans = [draw_liveness_plan(seed, seconds=1.0) for seed in range(100)]
    assert [read_plan(plan.to_json()) for plan in plans] == plans


def test_schedules_leave_the_last_second_without_new_faults() -> None:
    assert max(fault.at for seed in range(100) for fault in draw_plan(seed).faults) < 20.0 - 0.5


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"kvbus_plan": 9}, "kvbus_plan"),
        ({"sedes": 1}, "sedes"),
        ({"nodes": "five"}, "nodes"),
        ({"seconds": -1}, "seconds"),
        ({"faults": [{"at": 1, "kind": "meteor"}]}, "meteor"),
        ({"faults": [{"at": 1, "kind": "kill"}]}, "node"),
        ({"faults": [{"at": 1, "kind": "heal", "node": "n1"}]}, "node"),
        ({"faults": [{"kind": "heal"}]}, "at"),
        ({"faults": [3]}, r"faults\[0\]"),
        ({"faults": 3}, "faults"),
        ({"faults": [{"at": 1, "kind": "force_remove", "node": "n1"}]}, 'force_remove needs "theme": "swarm"'),
        ({"faults": [{"at": 1}]}, 'needs a "kind"'),
        ({"theme": "swarm", "faults": [{"at": 1, "kind": "add_keyspace", "keyspace": "a", "mode": "zz"}]}, "ap, cp"),
        ({"theme": "overload", "keys": 1000}, "at most 16 in an overload plan"),
        ({"theme": "liveness"}, "must have one fail_permanently"),
        ({"faults": [{"at": 1, "kind": "limit_bandwidth", "directions": "* -> *", "bytes_per_second": 0}]}, "above 0"),
        ({"spare_nodes": 1}, 'spare_nodes needs "theme": "swarm"'),
        ({"theme": "swarm", "workloads": ["casino"]}, "workloads"),
        ({"theme": "swarm", "mode": "other"}, "mode of a swarm plan"),
        ({"theme": "swarm", "layout": "east=2"}, "does not have 5 nodes"),
    ],
)
def test_invalid_plan_is_rejected_with_the_reason(change: dict[str, object], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        read_plan(json.dumps(json.loads(Plan(seed=1).to_json()) | change))


@pytest.mark.parametrize("text", ["", "{", "[1]", '"plan"'])
def test_input_that_is_not_a_plan_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="plan"):
        read_plan(text)


@pytest.mark.parametrize("seed", [-1, 27_000_000_000])
def test_a_saved_plan_may_have_any_seed(seed: int) -> None:
    assert read_plan(draw_plan(seed).to_json()).seed == seed


def test_a_plan_names_its_seed() -> None:
    with pytest.raises(ConfigError, match="seed"):
        read_plan('{"kvbus_plan": 1}')


def test_seeds_are_ranges_and_numbers() -> None:
    assert parse_seeds("1-3, 7,2") == [1, 2, 3, 7]
    for text in ("", "a", "1-", "-3", "1-b"):
        with pytest.raises(ConfigError, match="seeds"):
            parse_seeds(text)


def needs(plan: Plan, *kinds: str) -> bool:
    return all(any(fault.kind == kind for fault in plan.faults) for kind in kinds)


def test_the_shrinker_leaves_only_what_the_failure_needs() -> None:
    faults = tuple(Fault(float(number) / 4, "heal") for number in range(40))
    plan = Plan(
        seed=1,
        faults=(*faults[:13], Fault(3.3, "kill", {"node": "n1"}), *faults[13:], Fault(4.0, "start", {"node": "n1"})),
    )
    shorter, tries = shrink(plan, lambda tried: needs(tried, "kill", "start"))
    assert [fault.kind for fault in shorter.faults] == ["kill", "start"]
    assert (shorter.seconds, shorter.keys) == (5.0, 1)
    assert tries < 100


def test_the_shrinker_stops_when_its_tries_are_used_up() -> None:
    plan = draw_plan(8)
    shorter, tries = shrink(plan, lambda tried: True, max_runs=3)
    assert tries == 3
    assert len(shorter.faults) < len(plan.faults)
