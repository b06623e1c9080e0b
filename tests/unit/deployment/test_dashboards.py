"""Dashboards match their generator, Prometheus accepts their queries, and each alert has a test and a runbook."""

import json
import re
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from grafana import dashboards
from tests.monitoring import ALERTS, FOLDER, RULES, need_promtool, panel_expressions
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


def promtool(*arguments: str) -> None:
    """Run promtool, or skip the test if it is not installed."""
    output_of(need_promtool(), *arguments)


def test_dashboards_match_their_generator() -> None:
    made = {path.name: path.read_text(encoding="utf-8") for path in dashboards.FOLDER.glob("*.json")}
    assert made == dashboards.files(), "run python -m grafana.dashboards"


def test_states_are_shown_by_their_names() -> None:
    boards = [json.loads(text) for text in dashboards.files().values()]
    panels = [panel for board in boards for panel in board["panels"] if panel["type"] == "state-timeline"]
    assert [panel["title"] for panel in panels] == ["Members", "Rebuilding"]
    for panel in panels:
        look = panel["fieldConfig"]["defaults"]
        # Grafana merges equal states by threshold, and then shows "< 1" for "up".
        assert look["color"]["mode"] != "thresholds"
        assert all(state["text"] and state["color"] for state in look["mappings"][0]["options"].values())


def test_a_dashboard_shows_one_cluster() -> None:
    for text in dashboards.files().values():
        choices = {each["name"]: each for each in json.loads(text)["templating"]["list"]}
        assert not choices["job"]["includeAll"]
        for name in ("namespace", "cluster"):
            assert not choices[name]["multi"]
            assert not choices[name]["includeAll"]
        assert 'namespace=~"$namespace", cluster="$cluster"' in choices["instance"]["query"]
        # Without a custom value, "All" expands to the results of the query.
        assert "allValue" not in choices["instance"]


def test_autoscalers_of_different_jobs_are_not_merged() -> None:
    queries = [each for each in panel_expressions("5m") if "kvbus_autoscale_" in each]
    assert queries
    assert [each for each in queries if "by (job)" not in each] == []


def test_graphs_draw_a_point_that_has_no_neighbour() -> None:
    panels = [panel for text in dashboards.files().values() for panel in json.loads(text)["panels"]]
    looks = [panel["fieldConfig"]["defaults"]["custom"] for panel in panels if panel["type"] == "timeseries"]
    assert {look["showPoints"] for look in looks} == {"auto"}


def test_no_summary_writes_a_fraction_with_the_prefix_milli() -> None:
    assert not re.findall(r".*\bhumanize\b.*", RULES.read_text(encoding="utf-8"))


def test_every_aggregation_and_join_of_the_rules_keeps_namespaces_apart() -> None:
    labels = re.findall(r"\b(?:by|on) \((job[^)]*)\)", RULES.read_text(encoding="utf-8"))
    assert labels
    assert [each for each in labels if "namespace" not in each] == []


def test_panels_fit_into_the_grid_without_overlapping() -> None:
    for name, text in dashboards.files().items():
        boxes = [panel["gridPos"] for panel in json.loads(text)["panels"]]
        cells = [(box["x"] + x, box["y"] + y) for box in boxes for x in range(box["w"]) for y in range(box["h"])]
        assert len(cells) == len(set(cells)), name
        assert max(x for x, _ in cells) < 24, name


def test_numbers_are_current_and_not_green_without_data() -> None:
    for text in dashboards.files().values():
        for panel in json.loads(text)["panels"]:
            if panel["type"] == "stat":
                assert [(target["instant"], target["range"]) for target in panel["targets"]] == [(True, False)]
                assert panel["fieldConfig"]["defaults"]["thresholds"]["steps"][0]["color"] == "text"


def test_dashboard_defaults_to_the_provisioned_data_source() -> None:
    provisioned = YAML(typ="safe").load(FOLDER / "provisioning" / "datasources" / "kvbus.yaml")["datasources"]
    for text in dashboards.files().values():
        choices = {each["name"]: each for each in json.loads(text)["templating"]["list"]}
        chosen = choices["datasource"]["current"]
        assert [(each["name"], each["uid"]) for each in provisioned] == [(chosen["text"], chosen["value"])]


def test_alerts_fire_when_they_should() -> None:
    promtool("test", "rules", str(FOLDER / "rules_test.yml"))


def test_prometheus_reads_the_configuration() -> None:
    promtool("check", "config", str(FOLDER / "prometheus.yml"))


def test_prometheus_accepts_every_panel_query(tmp_path: Path) -> None:
    rules = "".join(f"  - record: panel\n    expr: >-\n      {each}\n" for each in panel_expressions("5m"))
    (tmp_path / "rules.yml").write_text(f"groups:\n- name: panels\n  rules:\n{rules}", encoding="utf-8")
    promtool("check", "rules", str(tmp_path / "rules.yml"))


@pytest.mark.parametrize("alert", ALERTS)
def test_each_alert_has_a_test_and_a_runbook(alert: str) -> None:
    assert f'alertname="{alert}"' in (FOLDER / "rules_test.yml").read_text(encoding="utf-8")
    assert f"runbook: docs/operations/runbooks.md#{alert.lower()}\n" in RULES.read_text(encoding="utf-8")
    operating = (CHECKOUT / "docs/operations/runbooks.md").read_text(encoding="utf-8")
    assert re.search(rf"^## {alert}$", operating, re.MULTILINE)
