"""A real Prometheus server for tests."""

import json
import re
import subprocess
from pathlib import Path
from time import time
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode

from tests.live.local_cluster import LocalCluster, open_here
from tests.live.polling import wait_for
from tests.live.ports import free_base_port
from tests.monitoring import RULES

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

    def _get(self, path: str) -> Any:
        try:
            with open_here(f"http://{self._address}/api/v1/{path}", timeout=10) as answer:
                return json.load(answer)["data"]
        except HTTPError as error:
            # A starting server responds with 503, and the error holds that response open.
            error.close()
            raise

    def ask(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an expression since the server started."""
        query = urlencode({"query": expression, "start": self._began, "end": time(), "step": 1})
        return self._get(f"query_range?{query}")["result"]

    def ask_at(self, expression: str, at: float) -> list[dict[str, Any]]:
        """Return the result of an instant query for a Unix time."""
        query = urlencode({"query": expression, "time": at})
        return self._get(f"query?{query}")["result"]

    def firing(self) -> set[tuple[str, str]]:
        """Return the watched alerts that are firing, each with its member label, if any."""
        alerts = self._get("alerts")["alerts"]
        return {
            (each["labels"]["alertname"], each["labels"].get("member", ""))
            for each in alerts
            if each["state"] == "firing" and each["labels"]["alertname"] in WATCHED
        }

    def wait_for(self, *alerts: tuple[str, str], absent: bool = False) -> set[tuple[str, str]]:
        """Wait until all ``alerts`` fire, or until none does if ``absent`` is set. Return the firing alerts."""
        firing: set[tuple[str, str]] = set()

        def are_as_expected() -> bool:
            nonlocal firing
            try:
                firing = self.firing()
            except OSError:
                return False  # The server is still starting.
            return not firing & set(alerts) if absent else firing >= set(alerts)

        wait_for(are_as_expected, lambda: f"{alerts}: {firing} fire", seconds=PATIENCE_SECONDS, pause_seconds=0.2)
        return firing
