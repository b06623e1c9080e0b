"""``kvbus top``: the frames that it renders from the nodes' stats."""

from dataclasses import replace
from io import StringIO

import pytest
from rich.console import Console

from kvbus.cli.connection import NodeView
from kvbus.cli.status.rates import StatsWindow
from kvbus.cli.status.survey import Progress
from kvbus.cli.status.top.load import load_sections
from kvbus.cli.status.top.screen import frame
from kvbus.core.metrics import Metrics


def view(name: str, status: str = "up", witnesses: tuple[str, ...] = ()) -> NodeView:
    return NodeView(name, "tcp://h:1", "dc1", "r1", 1.0, status, witnesses, status)


def stats_window(*samples: dict[str, int]) -> StatsWindow:
    """Return the figures of a node that answered each second."""
    figures = StatsWindow()
    for second, stats in enumerate(samples):
        figures.add_sample(100.0 + second, {"answered_total": 0, "ap_repaired_keys_total": 0, **stats})
    return figures


def drawn(nodes: list[NodeView], figures: dict[str, StatsWindow]) -> str:
    shown = StringIO()
    Console(width=80, file=shown, highlight=False).print(frame("demo", nodes, figures))
    return shown.getvalue()


def test_rates_and_latencies_cover_the_last_seconds() -> None:
    metrics = Metrics()
    metrics.requests("get", "ap", "ok").observe(9.0, 1000)
    before = metrics.answered()
    metrics.requests("get", "ap", "ok").observe(0.002, 98)
    metrics.requests("put", "ap", "ok").observe(0.2, 2)
    figures = stats_window(before, before, before, before, metrics.answered())
    assert figures.per_second("answered_total") == pytest.approx(100 / 3)
    assert figures.latency_ms(0.5) == pytest.approx(1 + 1.5 * 50 / 98)
    assert figures.latency_ms(0.99) == pytest.approx(100 + 150 * 1 / 2)


def test_restarted_node_has_no_negative_rate() -> None:
    assert stats_window({"answered_total": 500}, {"answered_total": 3}).per_second("answered_total") is None


def test_a_row_says_how_busy_the_event_loop_is() -> None:
    busy = stats_window(*({"loop_busy_ms_total": 250 * second} for second in range(5)))
    assert " 25% " in drawn([view("n1")], {"n1": busy})


def test_a_frame_names_a_node_whose_disk_is_nearly_full() -> None:
    full = stats_window({"engine_table_bytes": 900 << 20, "disk_free_mib": 300})
    text = drawn(
        [view("n1"), view("n2")], {"n1": full, "n2": stats_window({"engine_table_bytes": 9, "disk_free_mib": 300})}
    )
    assert "n1 uses 75% of its available disk space." in text
    assert "n2 uses" not in text


def test_frame_names_a_read_only_node():
    full = stats_window({"engine_table_bytes": 900 << 20, "disk_free_mib": 200, "engine_read_only": 1})
    text = drawn([view("n1"), view("n2")], {"n1": full, "n2": stats_window({"engine_read_only": 0})})
    assert "n1 is read-only" in text
    assert "n2 is read-only" not in text


def test_frame_names_the_down_node_and_the_holders_of_its_hints() -> None:
    keeper = stats_window({"ap_pending_hints_for_n2": 1200, "ap_pending_hints": 1200})
    text = drawn(
        [view("n1"), view("n2", "down", ("n1", "n3")), view("n3")], {"n1": keeper, "n2": stats_window(), "n3": keeper}
    )
    assert "2 of 3 nodes up" in text
    assert "n2 is down: it does not answer, and n1 and n3 cannot reach it." in text
    assert "Up to 2,400 keys wait for n2; n1 and n3 will send them when it is back." in text


def test_isolated_node_is_down_even_if_it_responds_to_top() -> None:
    nodes = [view("n1", "down", ("n2", "n3")), view("n2"), view("n3")]
    text = drawn(nodes, dict.fromkeys(("n1", "n2", "n3"), stats_window({})))
    assert "2 of 3 nodes up" in text
    assert "n1 is down: it answers here, but n2 and n3 cannot reach it." in text


def test_a_frame_names_the_node_that_is_being_repaired() -> None:
    sender = stats_window({"ap_pending_hints_for_n2": 7}, {"ap_repaired_keys_total": 7})
    text = drawn([view("n1"), view("n2")], {"n1": sender, "n2": stats_window({}, {"ap_repaired_keys_total": 1})})
    assert "2 of 2 nodes up" in text
    assert "Repairing n2: n1 sent 7 missing records in the last 10 s." in text


def test_a_node_without_counters_has_no_rates() -> None:
    figures = StatsWindow()
    for second in range(3):
        figures.add_sample(second, {"engine_keys": 5})
    (row,) = (line.split() for line in drawn([view("n1")], {"n1": figures}).splitlines() if line.startswith("n1"))
    assert row == ["n1", "up", "–", "–", "–", "–", "5", "–", "–"]


def test_a_frame_says_who_is_leaving_and_how_much_is_still_to_move() -> None:
    nodes = [view("n1"), replace(view("n2"), is_leaving=True)]
    shown = StringIO()
    figures = dict.fromkeys(("n1", "n2"), stats_window({}))
    Console(width=80, file=shown).print(frame("demo", nodes, figures, progress=Progress(37, 192)))
    assert "n2 is leaving; 37 of 192 replicas are still to move.\n" in shown.getvalue()


def test_frame_shows_the_remaining_time_of_the_slowest_target() -> None:
    shown = StringIO()
    figures = {
        "n1": stats_window({"copied_replicas": 3, "copying_seconds_left": 20}),
        "n2": stats_window({"copied_replicas": 2, "copying_seconds_left": 290}),
    }
    Console(width=100, file=shown).print(frame("demo", [view("n1"), view("n2")], figures, progress=Progress(37, 192)))
    assert "37 of 192 replicas are still to move, 5 of them copied already; about 5 min left.\n" in shown.getvalue()


def test_frame_reports_a_single_broken_link() -> None:
    nodes = [view("n1"), view("n2"), view("n3")]
    views = {"n1": [view("n1"), view("n2", "down"), view("n3")], "n2": nodes, "n3": nodes}
    shown = StringIO()
    Console(width=80, file=shown).print(frame("demo", nodes, dict.fromkeys(views, stats_window({})), views))
    assert "n1 has no link to n2.\n" in shown.getvalue()
    assert "3 of 3 nodes up" in shown.getvalue()


def loaded_node() -> StatsWindow:
    rates = {
        "keyspace_bank_operations_total": 50,
        "keyspace_web_carts_operations_total": 40,
        "keyspace_web_carts_refused_total": 600,
        "keyspace_web_carts_received_kib_total": 1000,
        "keyspace_web_carts_sent_kib_total": 10,
        "keyspace_web_carts_stored_kib": 500_000,
        "keyspace_(unknown)_operations_total": 0,
        "background_anti_entropy_cpu_ms_total": 30,
        "background_collection_cpu_ms_total": 200,
        "background_backup_cpu_ms_total": 0,
    }
    return stats_window(dict.fromkeys(rates, 0), rates)


def test_keyspaces_are_summed_over_the_nodes_with_the_busiest_first() -> None:
    shown = StringIO()
    Console(width=80, file=shown).print(*load_sections([loaded_node(), loaded_node(), stats_window()]))
    lines = [" ".join(line.split()) for line in shown.getvalue().splitlines()]
    assert "Background CPU (highest node): collection 20%, anti_entropy 3%" in lines
    assert lines[-2:] == ["web_carts 80 1,200 2.0 MB 20.5 kB 1.0 GB –", "bank 100 0 0 0 – –"]


def test_a_keyspace_that_is_too_small_to_measure_is_not_shown_as_empty() -> None:
    shown, stats = StringIO(), {"keyspace_bank_operations_total": 0, "keyspace_bank_stored_kib": 0}
    Console(width=80, file=shown).print(*load_sections([stats_window(stats, stats)]))
    assert " ".join(shown.getvalue().splitlines()[-1].split()) == "bank 0 0 0 0 < 10 kB –"


def test_nodes_without_counters_have_no_load_sections() -> None:
    assert load_sections([stats_window({}, {})]) == []


def test_frame_names_the_refusing_nodes_and_ends_with_the_table_of_nodes() -> None:
    text = drawn([view("n1"), view("n2")], {"n1": loaded_node(), "n2": stats_window({}, {})})
    assert "n1 refuses 600 ops/s as overloaded, most in keyspace web_carts." in text
    assert text.splitlines()[-1].startswith("n2 ")
