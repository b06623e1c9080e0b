"""The manual lists exactly the metrics that nodes, the autoscaler and the gateway export."""

import re

import pytest

from kvbus.autoscale.metrics import AutoscaleMetrics
from kvbus.autoscale.policy import Rules
from kvbus.gateway.metrics import Metrics as GatewayMetrics
from tests.monitoring import metrics_asked_for
from tests.node_metrics import node_metric_families
from tests.tidy.tree import CHECKOUT


def documented(page):
    """Return the labels of each metric in the first column of the page's tables."""
    cells = re.findall(r"^\| (`kvbus_[^|]+)\|", (CHECKOUT / "docs" / page).read_text(encoding="utf-8"), re.MULTILINE)
    return dict(re.findall(r"`(\w+)(?:\{(.*?)\})?`", "".join(cells)))


def name_of(family):
    return family.name + "_total" * (family.type == "counter")


@pytest.fixture(scope="module")
def node_metrics():
    """Return the labels of each metric of a node that has all optional parts."""
    return {name_of(family): ",".join(family._labelnames) for family in node_metric_families()}


def test_reference_lists_every_node_metric_with_its_labels(node_metrics):
    listed = {name: labels for name, labels in documented("reference/metrics.md").items() if "autoscale" not in name}
    assert listed == node_metrics


def test_dashboards_and_alerts_use_only_exported_metrics(node_metrics):
    used = {re.sub(r"_(bucket|count|sum)$", "", name) for name in metrics_asked_for()}
    assert set() < used <= node_metrics.keys()


@pytest.mark.parametrize(
    ("metrics", "prefix", "page"),
    [
        (AutoscaleMetrics(Rules(min=1, max=1)), "kvbus_autoscale", "reference/metrics.md"),
        (GatewayMetrics(), "kvbus_gateway", "guides/gateway.md"),
    ],
)
def test_manual_lists_every_metric_of_the_other_programs(metrics, prefix, page):
    exported = {name_of(family) for family in metrics.registry.collect() if family.name.startswith("kvbus_")}
    assert {name for name in documented(page) if name.startswith(prefix)} == exported


def test_the_help_of_repaired_records_names_hinted_handoff_too():
    (family,) = (each for each in node_metric_families() if each.name == "kvbus_merkle_keys_repaired")
    assert "hinted handoff" in family.documentation
