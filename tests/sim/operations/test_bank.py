"""The bank workload keeps its invariants while each node in turn is isolated, and while its partitions move."""

from kvbus.torture.plan import SWARM, Fault, Plan
from kvbus.torture.run import run_plan


def assert_bank_is_correct(*faults):
    plan = Plan(seed=1, theme=SWARM, mode="cp", nodes=3, spare_nodes=1, rate=40.0, workloads=("bank",), faults=faults)
    result = run_plan(plan)
    assert [each.reason for each in result.failed()] == []
    assert next(each.judged for each in result.verdicts if each.checker == "bank") > 200


def test_isolated_leaders_lose_no_transfer():
    isolations = [Fault(1.0 + 6 * turn, "partition", {"sides": f"n{turn + 1}"}) for turn in range(3)]
    assert_bank_is_correct(*(fault for each in isolations for fault in (each, Fault(each.at + 4, "heal"))))


def test_rebalancing_and_an_emptied_directory_lose_no_transfer():
    assert_bank_is_correct(
        Fault(1.0, "join", {"node": "n4"}),
        Fault(6.0, "replace_disk", {"node": "n2"}),
        Fault(10.0, "leave", {"node": "n1"}),
    )
