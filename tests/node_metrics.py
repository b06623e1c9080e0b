"""The metrics that a node can export."""

from kvbus.plugins import mode_plugin
from kvbus.runtime.metrics import _RUNTIME_HELP, NodeCollector
from kvbus.runtime.resources import resources
from tests.sim.support.bench import Bench
from tests.unit.storage.flushed_engine import flushed


def node_metric_families():
    """Return the metric families of a node that has all optional parts."""
    node = Bench(1, plugin=mode_plugin("cp")).nodes[0]
    _, node.engine, _ = flushed()
    node.metrics.resources = lambda: resources(".")
    return list(NodeCollector(node, lambda: dict.fromkeys(_RUNTIME_HELP, 0), float).collect())
