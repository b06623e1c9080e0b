"""Helpers that extract the Prometheus queries from the dashboards and alerting rules in the repository."""

import json
import re
from shutil import which

import pytest

from tests.tidy.tree import CHECKOUT

FOLDER = CHECKOUT / "grafana"
RULES = FOLDER / "rules" / "kvbus.yml"
BOARDS = sorted(path.stem for path in (FOLDER / "dashboards").glob("*.json"))
ALERTS = re.findall(r"alert: (\w+)", RULES.read_text(encoding="utf-8"))
_METRIC = re.compile(r"(?<![\w:])kvbus_\w+(?![\w:])")


def panels(board: str) -> list[dict]:
    """Return the panels of a dashboard."""
    return json.loads((FOLDER / "dashboards" / f"{board}.json").read_text())["panels"]


def expanded(query: str, interval: str) -> str:
    """Return a panel's query for all jobs and instances, with rates over ``interval``."""
    values = {"$__rate_interval": interval, "$job": ".*", "$namespace": "", "$instance": ".*", "$cluster": "kvbus"}
    return re.sub(r"\$\w+", lambda found: values[found[0]], query)


def panel_expressions(interval: str) -> list[str]:
    """Return the expanded queries of all panels."""
    return [
        expanded(each["expr"], interval) for board in BOARDS for panel in panels(board) for each in panel["targets"]
    ]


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
