"""Autoscaling of real nodes, with a controller that is killed after every action and then replaced."""

from pathlib import Path
from time import monotonic, sleep

import pytest

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Rules
from kvbus.autoscale.providers.local import LocalProvider
from kvbus.autoscale.view import ClusterMonitor
from kvbus.client import Client
from kvbus.local.folder import ClusterFolder
from tests.live.local_cluster import LocalCluster, local_cluster

PATIENCE_SECONDS = 120.0


class Killed(BaseException):
    """Simulates the death of the controller's process."""


def told_until(cluster: LocalCluster, target: float, last: str) -> list[str]:
    """Run one controller after another until one reports ``last``. Return all reports."""
    rules = Rules(min=3, max=4, target=target, out_after=0.5, in_after=0.5, pause=0.5)
    said: list[str] = []

    def report(text: str) -> None:
        said.append(text.partition(":")[0])
        raise Killed

    def begin() -> Controller:
        watch = ClusterMonitor(lambda: cluster.addresses)
        return Controller(
            rules, watch, LocalProvider(ClusterFolder(cluster.folder)), clock=monotonic, report=report, linger=2
        )

    steps, give_up = begin(), monotonic() + PATIENCE_SECONDS
    while not said or said[-1] != last:
        assert monotonic() < give_up, said
        try:
            steps.reconcile()
        except Killed:
            steps = begin()
        sleep(0.3)
    return said


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_nodes_join_and_leave_despite_controller_crashes(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "cluster") as cluster:
        with Client(cluster.addresses) as client:
            client.put_many({b"%d" % number: b"value" for number in range(500)}, raise_on_error=True)
        # Even an idle node exceeds this load target.
        assert "n4 was started" in told_until(cluster, 0.0001, "n4 was started")
        assert told_until(cluster, 0.9, "n4 has left and was removed")[-2:] == [
            "n4 is leaving",
            "n4 has left and was removed",
        ]
        assert cluster.names == ["n1", "n2", "n3"]
        with Client(cluster.addresses) as client:
            found = client.get_many([b"%d" % number for number in range(500)], raise_on_error=True)
            assert [getattr(each, "values", None) for each in found] == [[b"value"]] * 500
