"""``kvbus demo scale``: the cluster grows under high load and shrinks when the load drops."""

from time import monotonic, sleep

from rich.console import Console

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Rules
from kvbus.autoscale.providers.local import LocalProvider
from kvbus.autoscale.view import ClusterMonitor, View
from kvbus.cli.demo.results import Measurement, check
from kvbus.cli.demo.traffic import Traffic
from kvbus.local.folder import ClusterFolder
from kvbus.local.temporary import TemporaryCluster

_MIN_NODES, _MAX_NODES = 3, 5
_CALM_RATE, _CALM_SHARE = 50.0, 0.05
"""The limits of the calm traffic: in operations per second, and as a share of the full rate for a slow machine."""
_FULL_RATE = 1e6
"""A rate that the clients cannot reach, because each client waits for its replies."""
_MEASURED_SECONDS = 4.0
# How long a decommissioned node keeps running. A short time is enough, because the demo's clients send requests
# constantly and learn at once that the node has left.
_LINGER_SECONDS = 5.0
_TIMEOUT_SECONDS = 240.0


class _DemoProvider(LocalProvider):
    """An autoscaling provider whose nodes are stopped when the demo exits."""

    def __init__(self, cluster: TemporaryCluster) -> None:
        cluster_folder = ClusterFolder(cluster.folder)
        cluster_folder.write(list(cluster.nodes.values()))
        super().__init__(cluster_folder)
        self._cluster_folder = cluster_folder
        self._cluster = cluster

    def add(self, name: str, view: View) -> None:
        super().add(name, view)
        self._cluster.adopt(self._cluster_folder.node(name))


def run(console: Console) -> list[Measurement]:
    """Raise and lower the load. Verify every reply, and verify every key at the end."""
    console.print("[bold]kvbus autoscale[/]: three nodes on this machine, N=3 R=2 W=2, with more added under load")
    with TemporaryCluster(_MIN_NODES) as cluster:
        addresses = [node.client for node in cluster.nodes.values()]
        with Traffic(addresses) as traffic:
            monitor, started_at = ClusterMonitor(lambda: addresses), monotonic()
            busy, full_rate = _measure_load(monitor, traffic)
            console.print(f"   four clients send requests as fast as they can: each node is {busy:.0%} busy")
            console.print(
                f"   the target load is half of that, so that the demo fits on this machine: {busy / 2:.0%}\n"
            )
            rules = Rules(min=_MIN_NODES, max=_MAX_NODES, target=busy / 2, out_after=3, in_after=5, pause=3)

            def report(text: str) -> None:
                console.print(f"   {monotonic() - started_at:5.0f} s  {text}", highlight=False)

            controller = Controller(
                rules, monitor, _DemoProvider(cluster), clock=monotonic, report=report, linger=_LINGER_SECONDS
            )
            _run_until(_MAX_NODES, controller, traffic)
            grown = monotonic() - started_at
            report(f"[green]{_MAX_NODES} nodes[/] share the work; now the traffic falls")
            traffic.rate = min(_CALM_RATE, full_rate * _CALM_SHARE)
            _run_until(_MIN_NODES, controller, traffic)
            report(f"[green]{_MIN_NODES} nodes[/] again\n")
            shrunk = monotonic() - started_at - grown
        check(traffic.failure is None, f"no operation fails (got: {traffic.failure})")
        with cluster.cluster_client() as client:
            keys = traffic.verify(client)
    console.print(f"   {traffic.operations:,} operations, none failed; all {keys:,} keys have their last value\n")
    return [
        Measurement("scale-out from three nodes to five", f"{grown:.0f} s"),
        Measurement("scale-in after the traffic fell", f"{shrunk:.0f} s"),
        Measurement("operations during scaling, none failed", f"{traffic.operations:,}"),
        Measurement("keys with their last value at the end", f"{keys:,}, all"),
    ]


def _measure_load(monitor: ClusterMonitor, traffic: Traffic) -> tuple[float, float]:
    """Return the nodes' utilisation and the operations per second under full load."""
    traffic.rate = _FULL_RATE
    sleep(1)
    monitor.observe()
    before = traffic.operations
    sleep(_MEASURED_SECONDS)
    full_rate = max(1, traffic.operations - before) / _MEASURED_SECONDS
    return monitor.observe().load or 0.0, full_rate


def _run_until(nodes: int, controller: Controller, traffic: Traffic) -> None:
    """Run the controller until the cluster has ``nodes`` nodes, all are up, and no change is in progress."""
    deadline = monotonic() + _TIMEOUT_SECONDS
    while True:
        decision = controller.reconcile()
        check(traffic.failure is None, f"no operation fails (got: {traffic.failure})")
        check(decision.cause != "failed", decision.reason)
        if (
            controller.last is not None
            and controller.last.nodes == nodes
            and not (controller.last.change or controller.last.unavailable)
        ):
            return
        check(monotonic() <= deadline, f"{nodes} nodes within {_TIMEOUT_SECONDS:.0f} s; {decision.reason}")
        sleep(1)
