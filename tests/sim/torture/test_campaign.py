"""Complete AP torture runs. Each seed reproduces its run, and the guarantees of the mode hold."""

import json
import os
import sys
from dataclasses import replace
from typing import cast

import pytest

from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.nemesis import THEMES, draw_plan
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import Result, run_plan
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


def run(seed: int, seconds: float = 5.0) -> Result:
    return run_plan(draw_plan(seed, seconds=seconds))


@pytest.mark.parametrize("seed", range(len(THEMES)))
def test_ap_guarantees_hold_in_every_theme(seed: int) -> None:
    result = run(seed, seconds=2.0)
    assert [f"{verdict.checker}: {verdict.reason} {verdict.details}" for verdict in result.failed()] == []
    assert result.operations > 50


def hashes() -> list[str]:
    return [run(seed, seconds=1.0).trace_hash for seed in range(0, len(THEMES), 3)]


def test_trace_hash_does_not_depend_on_the_python_hash_seed() -> None:
    code = "import json; from tests.sim.torture.test_campaign import hashes; print(json.dumps(hashes()))"
    path = os.pathsep.join(entry for entry in (str(CHECKOUT), *sys.path) if entry)
    found: list[list[str]] = []
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": path}
        found.append(json.loads(output_of(sys.executable, "-c", code, env=environment)))
    assert found[0] == found[1]
    assert len(set(found[0])) == len(found[0]) > 5


@pytest.fixture(scope="module")
def lone_write() -> Result:
    """Run a plan in which one node is isolated for long enough to lose its links, and continues to accept writes."""
    cut = (Fault(1.0, "partition", {"sides": "n1 | n2,n3,n4,n5"}), Fault(8.0, "heal"))
    return run_plan(Plan(seed=3, seconds=9.0, theme="partitions", faults=cut))


def verdict_of(result: Result, checker: str) -> Verdict:
    return next(verdict for verdict in result.verdicts if verdict.checker == checker)


def test_quorum_reads_miss_no_acknowledged_write_after_a_network_partition(lone_write: Result) -> None:
    verdict = verdict_of(lone_write, "lost_writes")
    assert verdict.passed, verdict.reason


def test_replicas_converge_after_a_network_partition(lone_write: Result) -> None:
    verdict = verdict_of(lone_write, "convergence")
    assert verdict.passed, verdict.reason


@pytest.mark.usefixtures("no_anti_entropy")
def test_convergence_checker_fails_without_anti_entropy() -> None:
    cut = (Fault(1.0, "partition", {"sides": "n1 | n2,n3,n4,n5"}), Fault(8.0, "heal"))
    result = run_plan(Plan(seed=3, seconds=9.0, theme="partitions", faults=cut))
    assert [verdict.checker for verdict in result.failed()] == ["convergence"]


def test_state_machine_exception_is_a_failed_verdict_and_does_not_abort_the_run() -> None:
    def sabotage(world: World) -> None:
        process = world.processes["n1"]
        world.timeline.at(1.0, lambda: process.receive_frames(process.index, cast("list[bytes]", [None])))

    result = run_plan(replace(draw_plan(0, seconds=2.0), faults=()), watch=sabotage)
    assert [verdict.checker for verdict in result.failed()] == ["machine"]
    assert "Traceback" in result.failed()[0].reason
