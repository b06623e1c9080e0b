"""The autoscale controller on fake clusters: its actions, and recovery after it is killed at any point."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from kvbus.autoscale.providers import Provider
from tests.unit.autoscale.fake_cluster import PROVIDERS, RULES, FakeCluster, Killed, by_command, controller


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
