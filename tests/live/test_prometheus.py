"""With a real Prometheus, alerts fire and clear for a dead node and for partitions, and every panel has data."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread
from time import monotonic, sleep, time
from typing import Any
from urllib.parse import urlencode

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from tests.live.local_cluster import LocalCluster, local_cluster, open_here, run_kvbus
from tests.live.ports import free_base_port
from tests.monitoring import RULES, metrics_asked_for, need_promtool, panel_expressions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
PATIENCE_SECONDS = 60.0
# A busy machine may trigger other alerts too.
WATCHED = ("KvbusMemberDown", "KvbusLinkDown", "KvbusQuorumFailures")
CONFIGURATION = """
global: {{ scrape_interval: 1s, evaluation_interval: 1s }}
rule_files: [rules.yml]
scrape_configs: [{{ job_name: kvbus, static_configs: [{{ targets: {targets} }}] }}]
"""


class Prometheus:
    """A private Prometheus server that scrapes every second and uses shortened alert rules."""

    def __init__(self, folder: Path, cluster: LocalCluster) -> None:
        folder.mkdir()
        quick = re.sub(r"for: \w+", "for: 2s", RULES.read_text(encoding="utf-8"))
        (folder / "rules.yml").write_text(re.sub(r"\[\d+m\]", "[10s]", quick), encoding="utf-8")
        targets = json.dumps([cluster.node(name).http for name in cluster.names])
        (folder / "prometheus.yml").write_text(CONFIGURATION.format(targets=targets), encoding="utf-8")
        self._address = f"127.0.0.1:{free_base_port(1)}"
        self._began = time()
        with (folder / "log").open("w") as log:
            self._process = subprocess.Popen(
                [
                    "prometheus",
                    "--config.file=prometheus.yml",
                    "--storage.tsdb.path=data",
                    f"--web.listen-address={self._address}",
                ],
                cwd=folder,
                stderr=log,
            )

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def ask(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an expression since the server started."""
        query = urlencode({"query": expression, "start": self._began, "end": time(), "step": 1})
        with open_here(f"http://{self._address}/api/v1/query_range?{query}", timeout=10) as answer:
            found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
        return found

    def firing(self) -> set[tuple[str, str]]:
        """Return the watched alerts that are firing, each with its member label, if any."""
        with open_here(f"http://{self._address}/api/v1/alerts", timeout=10) as answer:
            alerts = json.load(answer)["data"]["alerts"]
        return {
            (each["labels"]["alertname"], each["labels"].get("member", ""))
            for each in alerts
            if each["state"] == "firing" and each["labels"]["alertname"] in WATCHED
        }

    def wait_for(self, *alerts: tuple[str, str], absent: bool = False) -> set[tuple[str, str]]:
        """Wait until all ``alerts`` fire, or until none does if ``absent`` is set. Return the firing alerts."""
        give_up = monotonic() + PATIENCE_SECONDS
        while True:
            try:
                firing = self.firing()
                if not firing & set(alerts) if absent else firing >= set(alerts):
                    return firing
            except OSError:
                firing = set()  # The server is still starting.
            assert monotonic() < give_up, f"{alerts}: {firing} fire"
            sleep(0.2)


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

    worker = Thread(target=work)
    worker.start()
    try:
        yield
    finally:
        done.set()
        worker.join()


def test_alerts_fire_and_clear_and_every_panel_has_data(tmp_path: Path) -> None:
    need_promtool()
    dead, cut_off, link = ("KvbusMemberDown", "n3"), ("KvbusMemberDown", "n1"), ("KvbusLinkDown", "n1")
    failures = ("KvbusQuorumFailures", "")
    settings = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\n'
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
            assert [each for each in panel_expressions("5s") if not prometheus.ask(each)] == []
            without_samples = [name for name in sorted(metrics_asked_for()) if not prometheus.ask(name)]
            assert without_samples == ["kvbus_refused_connections_total"], "only a secured cluster refuses connections"
        finally:
            prometheus.close()
