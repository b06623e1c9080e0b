"""The autoscale controller on fake clusters: its actions, and recovery after it is killed at any point."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from kvbus.autoscale.providers import Provider
from tests.unit.autoscale.fake_cluster import (
    PROVIDERS,
    RULES,
    FakeCluster,
    Killed,
    Process,
    by_command,
    by_kubernetes,
    controller,
)

pytestmark = pytest.mark.tier("data")


@PROVIDERS
def test_a_cluster_grows_and_shrinks_with_its_traffic(
    make: Callable[..., Callable[[], Provider]], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, said = FakeCluster(), list[str]()
    steps = controller(cluster, make(cluster, monkeypatch)(), said)
    sizes = []
    for turn in range(140):
        cluster.traffic = 2.9 if 10 <= turn < 60 else 1.0
        steps.reconcile()
        cluster.go_on()
        sizes.append(len(cluster.current))
    assert (max(sizes), sizes[-1], len(cluster.running)) == (5, 3, 3)
    verbs = [line.partition(":")[0].split(" ", 1)[1] for line in said]
    assert verbs == ["was started"] * 2 + ["is leaving", "has left and was removed"] * 2


@PROVIDERS
@pytest.mark.parametrize("seed", range(15))
def test_restarted_controller_finishes_interrupted_changes(
    make: Callable[..., Callable[[], Provider]], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = FakeCluster(Random(seed))
    new = make(cluster, monkeypatch)
    steps = controller(cluster, new())
    peak = 0
    for turn in range(500):
        cluster.traffic = 2.9 if turn % 250 < 125 else 1.0
        try:
            steps.reconcile()
        except Killed:
            steps = controller(cluster, new())
        cluster.go_on()
        peak = max(peak, len(cluster.current))
        assert 3 <= len(cluster.current) <= 5
    assert peak == 5
    assert len(cluster.current) == 3
    assert sorted(cluster.running) == sorted(cluster.current), "a removed node has no running process"


@PROVIDERS
def test_cluster_never_shrinks_below_the_replication_factor(
    make: Callable[..., Callable[[], Provider]], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = FakeCluster()
    steps = controller(cluster, make(cluster, monkeypatch)(), rules=replace(RULES, min=1, max=2))
    for _ in range(20):
        decision = steps.reconcile()
        cluster.go_on()
    assert (decision.cause, len(cluster.current)) == ("on target", 3)


def test_dry_run_reports_its_decision_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, said = FakeCluster(), list[str]()
    cluster.traffic = 2.9
    steps = controller(cluster, by_command(cluster, monkeypatch)(), said, is_dry=True)
    for _ in range(20):
        decision = steps.reconcile()
        cluster.go_on()
    assert (decision.step, decision.cause, said) == (1, "above target", [])
    assert len(cluster.running) == 3


def test_unreachable_cluster_is_not_scaled(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster()
    cluster.is_reachable = False
    decision = controller(cluster, by_command(cluster, monkeypatch)()).reconcile()
    assert (decision.step, decision.cause, decision.reason) == (0, "failed", "nobody listens")


def run(cluster, steps, turns, traffic):
    cluster.traffic = traffic
    for _ in range(turns):
        decision = steps.reconcile()
        cluster.go_on()
    return decision


@PROVIDERS
def test_unmet_request_is_reported_and_withdrawn_when_the_load_has_gone(make, monkeypatch):
    cluster, said = FakeCluster(), []
    cluster.has_room = False
    steps = controller(cluster, make(cluster, monkeypatch)(), said)
    assert run(cluster, steps, 20, 2.2).cause == "change under way"
    assert run(cluster, steps, 20, 2.2).cause == "request unmet"
    run(cluster, steps, 4, 1.0)
    assert len(cluster.running) == 4
    run(cluster, steps, 1, 1.0)
    assert len(cluster.running) == 3
    assert said[-1].startswith("n-3 was withdrawn")
    cluster.has_room = True
    run(cluster, steps, 20, 2.2)
    assert len(cluster.current) == 4
    run(cluster, steps, 30, 1.0)
    assert len(cluster.running) == 3


@PROVIDERS
def test_request_for_the_minimum_size_is_never_withdrawn(make, monkeypatch):
    cluster = FakeCluster()
    cluster.has_room = False
    steps = controller(cluster, make(cluster, monkeypatch)(), rules=replace(RULES, min=4))
    assert run(cluster, steps, 40, 0.1).cause == "request unmet"


@pytest.mark.parametrize("make", [by_command, by_kubernetes])
def test_node_that_joins_during_its_withdrawal_is_started_again(make, monkeypatch):
    cluster = FakeCluster()
    cluster.has_room = False
    steps = controller(cluster, make(cluster, monkeypatch)())
    run(cluster, steps, 10, 2.2)
    run(cluster, steps, 5, 1.0)
    assert "n-3" not in cluster.running
    cluster.joined.append(Process("n-3"))
    run(cluster, steps, 1, 1.0)
    assert "n-3" in cluster.running
