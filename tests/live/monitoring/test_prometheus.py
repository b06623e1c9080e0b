"""With a real Prometheus, alerts fire and clear for a dead node and for partitions, and every panel has data."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from time import sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.prometheus import Prometheus
from tests.live.threads import in_threads
from tests.monitoring import metrics_asked_for, need_promtool, panel_expressions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@contextmanager
def load(cluster: LocalCluster) -> Iterator[None]:
    """Write and read continuously, partly with a strict quorum of all replicas."""
    done = Event()

    def work() -> None:
        with Client(cluster.addresses) as client:
            number = 0
            while not done.wait(0.005):
                number += 1
                key = b"key-%d" % (number % 500)
                for demand in (None, 3):
                    try:
                        client.put(key, b"value" * 20, w=demand)
                        client.get(key, r=demand)
                        client.delete(b"gone-" + key)
                    except ClientError:
                        continue

    with in_threads(done, [work]):
        yield


def test_alerts_fire_and_clear_and_every_panel_has_data(tmp_path: Path) -> None:
    need_promtool()
    dead, cut_off, link = ("KvbusMemberDown", "n3"), ("KvbusMemberDown", "n1"), ("KvbusLinkDown", "n1")
    failures = ("KvbusQuorumFailures", "")
    settings = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\nquota_bytes = "1GiB"\n'
    settings += '[keyspaces.fed]\nmode = "cp"\nhistory_ms = 60000\n'
    with local_cluster(tmp_path / "cluster", settings=settings) as cluster:
        prometheus = Prometheus(tmp_path / "prometheus", cluster)
        try:
            with load(cluster):
                prometheus.wait_for()
                sleep(5)
                assert prometheus.firing() == set()
                cluster.kill("n3")
                assert "KvbusLinkDown" not in dict(prometheus.wait_for(dead, failures))
                cluster.start("n3")
                prometheus.wait_for(dead, failures, absent=True)
                for ways, alert in (("n1 | n2,n3", cut_off), ("n1 | n2", link)):
                    assert run_kvbus("partition", ways, "--dir", str(cluster.folder)).returncode == 0
                    assert dict(prometheus.wait_for(alert)).keys() <= {alert[0], failures[0]}
                    assert run_kvbus("heal", "--dir", str(cluster.folder)).returncode == 0
                    prometheus.wait_for(alert, failures, absent=True)
                # Only reads from tables use the block cache.
                assert run_kvbus("flush", "--wait", "--dir", str(cluster.folder)).returncode == 0
                sleep(3)
                with Client(cluster.addresses, keyspace="bank") as client:
                    client.put(b"key", b"value")
                    client.collection("user/", keyspace="fed").index("text:name").create()
                sleep(2)
            assert [each for each in panel_expressions("5s") if not prometheus.ask(each)] == []
            without_samples = [name for name in sorted(metrics_asked_for()) if not prometheus.ask(name)]
            secured = ["kvbus_access_rules_digest", "kvbus_access_rules_unreadable", "kvbus_refused_connections_total"]
            assert without_samples == secured, "only a secured cluster has these metrics"
        finally:
            prometheus.close()
