"""Helpers that extract the Prometheus queries from the dashboards and alerting rules in the repository."""

from __future__ import annotations

import json
import re
from shutil import which

import pytest

from tests.tidy.tree import CHECKOUT

FOLDER = CHECKOUT / "grafana"
RULES = FOLDER / "rules" / "kvbus.yml"
ALERTS = re.findall(r"alert: (\w+)", RULES.read_text(encoding="utf-8"))
_METRIC = re.compile(r"(?<![\w:])kvbus_\w+(?![\w:])")


def panel_expressions(interval: str) -> list[str]:
    """Return the queries of all panels, for all jobs and instances, with rates over ``interval``."""
    boards = [json.loads(path.read_text()) for path in sorted((FOLDER / "dashboards").glob("*.json"))]
    asked = [target["expr"] for board in boards for panel in board["panels"] for target in panel["targets"]]
    values = {"$__rate_interval": interval, "$job": ".*", "$instance": ".*", "$cluster": "kvbus"}
    return [re.sub(r"\$\w+", lambda found: values[found[0]], each) for each in asked]


def metrics_asked_for(*, of_autoscale: bool = False) -> set[str]:
    """Return the names of the node metrics, or the ``kvbus autoscale`` metrics, that panels and rules use.

    Recorded series, whose names contain colons, are excluded.
    """
    rules = [line for line in RULES.read_text(encoding="utf-8").splitlines() if "summary:" not in line]
    found = _METRIC.findall("\n".join([*panel_expressions("5m"), *rules]))
    return {name for name in found if name.startswith("kvbus_autoscale_") == of_autoscale}


def need_promtool() -> str:
    """Return the path of promtool, or skip the test if it is missing. Debian's package also includes Prometheus."""
    found = which("promtool")
    if found is None:
        pytest.skip("there is no promtool: install it (Debian: prometheus)")
    return found
