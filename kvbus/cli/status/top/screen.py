"""Rendering of one ``kvbus top`` frame: notes about problems and repairs, followed by one row per node."""

from collections.abc import Mapping, Sequence

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from kvbus.cli.connection import NodeView
from kvbus.cli.status.findings import IS_READ_ONLY, STYLES, link_findings, member_state, names
from kvbus.cli.status.rates import WINDOW_SECONDS, StatsWindow
from kvbus.cli.status.survey import NO_REBALANCING, REPAIRED_KEYS, NodeReport, Progress, hint_holders
from kvbus.cli.status.top.load import refusal_note
from kvbus.store.disk_reserve import disk_usage

_BAD, _BUSY, _GOOD = STYLES["bad"], STYLES["warn"], STYLES["good"]
_FULL = 0.7


def frame(
    cluster: str,
    nodes: Sequence[NodeView],
    windows: Mapping[str, StatsWindow],
    views: Mapping[str, Sequence[NodeView]] | None = None,
    progress: Progress = NO_REBALANCING,
) -> RenderableType:
    """Render the screen once.

    ``nodes`` lists the members, each with the status that most nodes report for it. ``windows`` maps each node's name
    to its statistics, and ``views`` maps it to that node's view of the members. ``progress`` describes the rebalancing.
    """
    states = [member_state(node, NodeReport(stats=windows[node.name].stats)) for node in nodes]
    up = sum(state.is_up for state in states)
    head = Text.assemble(
        ("kvbus top", "bold"),
        f"   cluster {cluster}   ",
        (f"{up} of {len(nodes)} nodes up", _GOOD if up == len(nodes) else _BAD),
    )
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    for heading in ("node", "state", "ops/s", "p50 ms", "p99 ms", "busy", "records", "hints", "repairs/s"):
        table.add_column(heading, justify="left" if heading in ("node", "state") else "right", no_wrap=True)
    for node, state in zip(nodes, states, strict=True):
        name = Text(node.name, _BAD if state.tone == "bad" else "")
        table.add_row(name, Text(state.name, STYLES[state.tone]), *_cells(windows[node.name], node.is_witness))
    # The notes come first, so that a short terminal does not hide them.
    notes = [*(Text(f"{each.message}.", _BUSY) for each in link_findings(nodes, views or {})), *_notes(nodes, windows)]
    if message := refusal_note(windows):
        notes.append(Text(message, _BAD))
    if message := progress.text(
        [node.name for node in nodes if node.is_leaving], [NodeReport(stats=each.stats) for each in windows.values()]
    ):
        notes.append(Text(f"{message}.", _BUSY))
    return Group(head, "", *notes, *([""] if notes else []), table)


def _cells(window: StatsWindow, is_witness: bool) -> list[str]:
    report = NodeReport(stats=window.stats)
    return [
        _number(window.per_second("answered_total")),
        _milliseconds(window.latency_ms(0.5)),
        _milliseconds(window.latency_ms(0.99)),
        _share(window.per_second("loop_busy_ms_total")),
        "witness" if is_witness else _number(report.record_count),
        _number(report.pending_hints()),
        _number(window.per_second(REPAIRED_KEYS)),
    ]


def _notes(nodes: Sequence[NodeView], windows: Mapping[str, StatsWindow]) -> list[RenderableType]:
    """Describe lost data, unavailable nodes, high disk usage, pending hints and repairs."""
    notes: list[RenderableType] = []
    repaired: list[str] = []
    reports = {name: NodeReport(stats=window.stats) for name, window in windows.items()}
    recent = {name: window.reports() for name, window in windows.items()}
    if lost := max((each.lost_partitions for each in reports.values()), default=0):
        notes.append(Text(f"The data of {lost:,} partitions is lost; run kvbus check.", _BAD))
    for node in nodes:
        report = reports[node.name]
        if problem := member_state(node, report).problem:
            notes.append(Text(f"{node.name} {problem}.", _BAD))
        if report.is_read_only:
            notes.append(Text(f"{node.name} {IS_READ_ONLY}.", _BAD))
        elif (disk := disk_usage(report.stats)) >= _FULL:
            notes.append(Text(f"{node.name} uses {disk:.0%} of its available disk space.", _BUSY))
        if holders := hint_holders(reports, node.name):
            waiting = f"Up to {sum(holders.values()):,} keys wait for {node.name}"
            notes.append(Text(f"{waiting}; {names(list(holders))} will send them when it is back.", _BUSY))
        if report.is_rebuilding:
            notes.append(Text(f"{node.name} has a new data directory and is rebuilding from the other owners.", _BUSY))
        had_hints = any(each.pending_hints(node.name) for samples in recent.values() for each in samples)
        if any(each.is_rebuilding for each in recent[node.name]) or (report.stats and had_hints):
            repaired.append(node.name)
    senders = [name for name in windows if [name] != repaired]
    sent = {name: count for name in senders if (count := windows[name].increase(REPAIRED_KEYS))}
    if sent:
        whom = f"Repairing {names(repaired)}" if repaired else "Repairing"
        records = f"{sum(sent.values()):,} missing records in the last {WINDOW_SECONDS:.0f} s"
        notes.append(Text(f"{whom}: {names(list(sent))} sent {records}.", _BUSY))
    return notes


def _number(value: float | None) -> str:
    return "–" if value is None else f"{value:,.0f}"


def _share(ms_a_second: float | None) -> str:
    return "–" if ms_a_second is None else f"{ms_a_second / 1e3:.0%}"


def _milliseconds(value: float | None) -> str:
    return "–" if value is None else f"{value:,.1f}" if value < 100 else f"{value:,.0f}"
