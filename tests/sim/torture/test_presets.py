"""A preset runs in the swarm's scenario, with its own checkers and its own meaning of a replaced disk."""

import pytest

from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import run_plan

pytestmark = pytest.mark.tier("nightly")


COMMON = {
    "metrics", "recovery", "answered", "honest", "settled", "reach", "availability", "convergence", "watched",
    "recovered", "keyspaces", "rebuilds", "losses", "replicated", "cluster time",
}  # fmt: skip


@pytest.mark.parametrize(
    ("mode", "checkers"),
    [
        ("ap", {"durable", "visible", "shown", "replaced", "lost_writes"}),
        ("cp", {"linearizable", "revisions grow", "leaders", "logs"}),
    ],
)
def test_every_checker_of_a_preset_has_something_to_check(mode, checkers):
    result = run_plan(Plan(seed=3, mode=mode, nodes=3, seconds=4.0, rate=10.0, keys=2))
    assert result.failed() == []
    assert {verdict.checker for verdict in result.verdicts if verdict.judged} == COMMON | checkers


def test_node_keeps_running_while_it_is_copied_and_stays_down_after_its_restore():
    node, worlds = {"node": "n2"}, []
    faults = (Fault(0.5, "copy_disk", node), Fault(1.0, "restore_disk", node), Fault(2.5, "start", node))
    result = run_plan(Plan(seed=1, mode="cp", nodes=3, seconds=3.0, rate=5.0, faults=faults), watch=worlds.append)
    assert result.failed() == []
    events = [(at, event) for at, name, event, _ in worlds[0].trace.events if name == "n2"]
    killed_at = next(at for at, event in events if event == "killed")
    started_at = next(at for at, event in events if event == "started" and at >= killed_at)
    assert started_at - killed_at == pytest.approx(1.5)
