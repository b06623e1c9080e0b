"""The autoscaler grows a cluster that refuses operations, even if its nodes use little CPU."""

from dataclasses import replace

import pytest

from kvbus.autoscale import view
from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Sample, decide
from kvbus.autoscale.providers.command import CommandProvider
from kvbus.core.metrics import Metrics
from kvbus.node.keyspace_stats import keyspace_stats
from tests.fake_node import FakeNode, FakeStore
from tests.unit.autoscale.fake_cluster import RULES, TURN


@pytest.mark.parametrize(
    ("refusals", "step"),
    [([500] * 4, 1), ([5] * 4, 0), ([10**6, 0, 0, 0], 0), ([0, 0, 0, 500], 0)],
    ids=["lasting", "rare", "past", "spike"],
)
def test_only_lasting_refusals_add_a_node(refusals, step, monkeypatch):
    now, metrics = 0, Metrics()
    metrics.set_keyspaces({"carts": "ap"}, {})
    monkeypatch.setattr(view, "monotonic", lambda: now)
    monkeypatch.setattr(view, "_DEADLINE_MS", 60_000)
    with FakeNode(FakeStore()) as node:
        node.join_cluster([node.address], 1)
        cluster, provider = view.ClusterMonitor(lambda: [node.address]), CommandProvider("true", "true")
        controller = Controller(replace(RULES, min=1), cluster, provider, clock=lambda: now, report=print, is_dry=True)
        for refused in refusals:
            now += TURN
            metrics.keyspaces["carts"].operations["put"] += 1000
            metrics.record_refusal("carts", refused, 0)
            node.stats = keyspace_stats(metrics.keyspaces, None, {}) | {"loop_busy_ms_total": 300 * now}
            decision = controller.reconcile()
    assert controller.last.load == pytest.approx(0.3)
    assert decision.step == step, decision


@pytest.mark.parametrize("load", [0.1, None])
@pytest.mark.parametrize(("nodes", "step"), [(4, 1), (RULES.max, 0)])
def test_refusing_cluster_grows_to_its_maximum_and_never_shrinks(load, nodes, step):
    history = [Sample(at=at, nodes=nodes, load=load, refused=0.25) for at in range(0, 101, TURN)]
    decision = decide(RULES, history, 100)
    assert decision.step == step
    assert decision.reason.startswith(f"{nodes} nodes refuse 25% of the operations")
