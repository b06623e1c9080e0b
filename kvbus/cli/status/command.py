"""``kvbus status``: each node's state as most members see it, together with the node's own statistics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from typing import TYPE_CHECKING

from kvbus.cli.admin_requests import describe_faults
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import NodeView, connected
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    DeadlineOption,
    OutputOption,
)
from kvbus.cli.output import Output, print_json, print_styled, report_errors, size_text, table
from kvbus.cli.status.findings import (
    STYLES,
    access_warnings,
    clock_warnings,
    disk_warnings,
    findings,
    member_state,
    names,
    replica_set,
    restart_warnings,
)
from kvbus.cli.status.guarantees import guarantees, known_settings
from kvbus.cli.status.indexes import draw_indexes, index_reports
from kvbus.cli.status.keyspace_sizes import SIZE_HEADINGS, history_size, keyspace_size, quota_warnings, stored_text
from kvbus.cli.status.losses import ClusterLosses
from kvbus.cli.status.survey import NodeReport, Progress, Survey, survey_cluster
from kvbus.core.capabilities import keyspace_capabilities

if TYPE_CHECKING:
    from rich.text import Text

_HIDDEN_IF_UNIFORM = ("dc", "rack", "weight", "epoch")
"""Columns that are hidden when all nodes have the same value."""
_GUARANTEE_COLUMNS = ("a read sees", "without a quorum")


def status(
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Show each node's state, record count, disk use and version, and each keyspace's guarantees and size.

    The record count is not the number of keys. It includes tombstones until they are garbage-collected. It also
    includes overwritten or moved records until a compaction removes them. Use "kvbus scan" to list keys.
    """
    with report_errors(output), connected(cluster) as connection:
        survey = survey_cluster(connection, deadline_ms)
    if output is Output.JSON:
        print_json(status_report(survey))
        return
    _draw_nodes(survey)
    if notes := [*_notes(survey)]:
        print_styled("")
        for text, colour in notes:
            print_styled(text, colour)
    _draw_keyspaces(survey)
    if indexes := index_reports(survey):
        print_styled("")
        draw_indexes(indexes)


def _draw_nodes(survey: Survey) -> None:
    up, total = sum(member_state(node, survey.reports[node.name]).is_up for node in survey.members), len(survey.members)
    loss = f", but {ClusterLosses.of(survey).summary}" if survey.losses.is_data_lost else ""
    style = "bold green" if up == total and not loss else "bold red"
    print_styled(f"cluster {survey.hello['cluster']}: {up} of {total} nodes up{loss}\n", style)
    headings = [
        "node",
        "state",
        "records",
        "disk",
        "Raft groups led",
        "dc",
        "rack",
        "weight",
        "epoch",
        "version",
        "client",
    ]
    rows = [_row(node, survey.reports[node.name]) for node in survey.members]
    columns = [
        i for i, heading in enumerate(headings) if _is_informative(heading, {str(row[i]) for row in rows} - {""})
    ]
    table([headings[i] for i in columns], [[row[i] for i in columns] for row in rows], wrapped=["client"])


def _row(node: NodeView, report: NodeReport) -> list[str | Text]:
    from rich.text import Text

    state = member_state(node, report)
    records, epoch = ("" if number is None else str(number) for number in (report.record_count, report.epoch))
    return [
        f"{node.name} (witness)" if node.is_witness else node.name,
        Text(state.name, STYLES[state.tone]),
        "" if node.is_witness else records,
        "" if report.disk_used_bytes is None else size_text(report.disk_used_bytes),
        "" if report.groups_led is None else str(report.groups_led),
        node.dc,
        node.rack,
        f"{node.weight:g}",
        epoch,
        report.version or "",
        node.client.removeprefix("tcp://"),
    ]


def _is_informative(heading: str, cells: Set[str]) -> bool:
    return len(cells) > 1 if heading in _HIDDEN_IF_UNIFORM else bool(cells)


def _notes(survey: Survey) -> Iterator[tuple[str, str]]:
    """Yield the problems, and then notes about rebalancing, clock skew and the like, each with its colour."""
    for finding in findings(survey):
        yield finding.message, "bold red" if finding.about in ("data", "member", "keyspace") else "yellow"
    progress = Progress.of(survey.topology)
    if message := progress.text([node.name for node in survey.members if node.is_leaving], survey.reports.values()):
        yield f"{message}; kvbus ring shows which" if progress.moving else message, "yellow"
        yield "moved records are counted on their source node, up to twice, until a compaction", ""
    for warning in (
        *disk_warnings(survey),
        *quota_warnings(survey),
        *restart_warnings(survey),
        *access_warnings(survey),
        *clock_warnings(survey),
    ):
        yield warning, "yellow"
    if any(node.is_witness for node in survey.members):
        yield "a witness votes in CP keyspaces and holds no data", ""
    if awaited := dict.fromkeys(name for each in survey.reports.values() for name in each.collection_waits_for):
        yield f"tombstones are kept until {names(list(awaited))} can confirm that no older version remains", ""
    if faults := _faults(survey):
        yield "injected faults (remove them with kvbus heal):", ""
    for line in faults:
        yield f"  {line}", ""


def _keyspaces(survey: Survey) -> dict[str, Mapping[str, object]]:
    return {name: known_settings(each.settings, each.capabilities) for name, each in survey.facts.keyspaces.items()}


def _draw_keyspaces(survey: Survey) -> None:
    nodes = survey.topology["nodes"]
    replicas = replica_set(survey.topology["owners"][0], nodes)
    keyspaces = _keyspaces(survey)
    rows = [
        [
            name,
            str(keyspace["mode"]).upper(),
            *guarantees(keyspace, keyspace_capabilities(survey.hello, name), replicas),
        ]
        for name, keyspace in keyspaces.items()
    ]
    print_styled("")
    table(["keyspace", "mode", "r", "w", *_GUARANTEE_COLUMNS], rows, wrapped=_GUARANTEE_COLUMNS)
    print_styled("")
    sizes = [[name, *keyspace_size(survey, name, keyspace).cells()] for name, keyspace in keyspaces.items()]
    table(["keyspace", *SIZE_HEADINGS], sizes)
    if newest := [name for name, keyspace in keyspaces.items() if keyspace.get("conflicts") == "newest"]:
        print_styled(f"\nlast write wins for concurrent writes to {names(newest)}")
    for placement, effect in (("tags", "keys with the same {tag}"), ("one", "all keys")):
        if placed := [name for name, keyspace in keyspaces.items() if keyspace.get("placement") == placement]:
            print_styled(f"\n{effect} share a partition in {names(placed)} (placement {placement})")
    if typed := [name for name, keyspace in keyspaces.items() if keyspace.get("typed")]:
        print_styled(f"\nkeys can hold counters, sets and maps in {names(typed)} (typed)")
    for name, keyspace in keyspaces.items():
        if limit := keyspace.get("value_bytes"):
            print_styled(f"\nvalues can have {limit:,} bytes in {names([name])} (value_bytes)")
        if history := history_size(survey, name):
            print_styled(
                f"\nthe history of {names([name])} has {stored_text(history['history_bytes'])} on all nodes, and "
                f"its oldest change is {history['history_age_s']:,} s old "
                f"(history_ms = {keyspace.get('history_ms', 0)})"
            )


def _faults(survey: Survey) -> list[str]:
    return describe_faults([rule for report in survey.reports.values() for rule in report.rules])


def status_report(survey: Survey) -> dict[str, object]:
    """Return the JSON form of the status."""
    return {
        "cluster": survey.hello["cluster"],
        "asked": survey.contacted,
        "epoch": survey.topology["epoch"],
        **Progress.of(survey.topology)._asdict(),
        "keyspaces": {
            name: {**each, **keyspace_size(survey, name, each).as_map(), **history_size(survey, name)}
            for name, each in _keyspaces(survey).items()
        },
        "indexes": [each.as_map() for each in index_reports(survey)],
        "restores": [*survey.topology.get("fences", ())],
        "nodes": [_node_map(node, survey.reports[node.name]) for node in survey.members],
        "faults": _faults(survey),
        **({"losses": ClusterLosses.of(survey).as_map()} if survey.losses.epoch else {}),
    }


def _node_map(node: NodeView, report: NodeReport) -> dict[str, object]:
    stats = report.stats
    return {
        "name": node.name,
        "client": node.client,
        "dc": node.dc,
        "rack": node.rack,
        "weight": node.weight,
        "status": node.status,
        "state": member_state(node, report).name,
        "hung": member_state(node, report).name == "hung",
        "leaving": node.is_leaving,
        "witness": node.is_witness,
        "witnesses": list(node.witnesses),
        "reachable": bool(stats),
        "keys": report.record_count,
        "epoch": report.epoch,
        "version": report.version,
        "disk_used_bytes": report.disk_used_bytes,
        "disk_free_bytes": report.disk_free_bytes,
        "read_only": report.is_read_only if stats else None,
        "damaged_tables": report.corrupt_tables if stats else None,
        "filling": report.is_rebuilding if stats else None,
        "collection_waits_for": report.collection_waits_for,
        "leads": report.groups_led,
        "partitions_without_leader": report.groups_without_leader,
        "learner": report.is_learner if stats else None,
        "sees": {other.name: other.link for other in report.members},
    }
