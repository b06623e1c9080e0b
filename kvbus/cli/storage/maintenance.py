"""``kvbus flush``, ``compact`` and ``repair``: trigger maintenance that nodes otherwise run automatically."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from time import monotonic, sleep
from types import MappingProxyType
from typing import Annotated, Literal, cast

import typer

from kvbus.cli.admin_requests import NodeResult, broadcast, failures, members, require_accepted
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import Target, connected_to
from kvbus.cli.options import OutputOption
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_stderr, report_errors, table
from kvbus.cli.status.survey import REPAIRED_KEYS, NodeReport
from kvbus.errors import ClientError

Stats = Mapping[str, int]

_POLL_SECONDS = 0.1
_MAX_THREADS = 16
_MAX_FAILURES = 3
"""The wait for a flush or a compaction ends after this many failed jobs, because a node retries them for ever."""

NodeArgument = Annotated[
    str | None, typer.Argument(metavar="NODE", description="A node's name. Defaults to all nodes.", show_default=False)
]
WaitOption = Annotated[bool, typer.Option("--wait", description="Wait until the job has finished.")]
PartitionOption = Annotated[
    int | None,
    typer.Option(
        "--partition", description="Repair only this partition. To find a key's partition, run: kvbus get KEY --explain"
    ),
]
TimeoutOption = Annotated[float, typer.Option("--timeout", ge=0.0, description="Maximum time to wait, in seconds.")]


@dataclass(slots=True)
class JobProgress:
    """The progress of a maintenance job on one node. ``after`` holds its latest stats, or None before any poll."""

    node: str
    before: Stats
    after: Stats | None = None
    state: Literal["begun", "done", "goes on", "lost"] = "begun"
    seconds: float = 0.0
    error: ClientError | None = None
    unreached: Sequence[str] = ()

    @property
    def corrupt_tables(self) -> int:
        """The number of corrupt tables that the node reported in the latest poll."""
        return 0 if self.after is None else NodeReport(stats=self.after).corrupt_tables

    @property
    def failures(self) -> int:
        """The number of flushes and compactions that have failed since the request."""
        now = self.before if self.after is None else self.after
        return NodeReport(stats=now).maintenance_failures - NodeReport(stats=self.before).maintenance_failures


def flush(
    name: NodeArgument = None,
    wait: WaitOption = False,
    timeout: TimeoutOption = 600.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Flush memtables to tables on disk, so that a restart has no write-ahead log to replay."""
    _run_job("flush", is_flushed, name, timeout if wait else None, cluster, output)


def compact(
    name: NodeArgument = None,
    wait: WaitOption = False,
    timeout: TimeoutOption = 600.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Compact each node's tables into one level.

    The compaction runs in small steps. It does not include data that is still in memory; run kvbus flush first to
    include it.
    """
    _run_job("compact", is_compacted, name, timeout if wait else None, cluster, output)


def repair(
    name: NodeArgument = None,
    partition: PartitionOption = None,
    timeout: TimeoutOption = 600.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Run anti-entropy now: nodes compare their replicas and exchange missing records.

    Nodes also do this automatically.
    """
    fields = {} if partition is None else {"partition": partition}
    _run_job("repair", is_repaired, name, timeout, cluster, output, fields)


def is_repaired(before: Stats, now: Stats) -> bool:
    """Return whether no anti-entropy exchange is in progress."""
    return not NodeReport(stats=now).is_repairing


def is_flushed(before: Stats, now: Stats) -> bool:
    """Return whether all data that was in memory at the time of the flush request has been written to tables.

    ``before`` holds the stats from that time. Later writes may still be in memory.
    """
    earlier, latest = NodeReport(stats=before), NodeReport(stats=now)
    return not latest.frozen_memtables or latest.flush_count - earlier.flush_count > earlier.frozen_memtables


def is_compacted(before: Stats, now: Stats) -> bool:
    """Return whether the requested compaction has finished."""
    return not NodeReport(stats=now).is_compacting_all


def _run_job(
    operation: str,
    is_done: Callable[[Stats, Stats], bool],
    name: str | None,
    timeout: float | None,
    cluster: ClusterOptions,
    output: Output,
    fields: Mapping[str, object] = MappingProxyType({}),
) -> None:
    with report_errors(output):
        nodes = members(cluster, only=name)
        results = broadcast(nodes, operation, fields)
        require_accepted(results)
    jobs = [
        JobProgress(
            each.node,
            cast("Stats", each.reply["stats"]),
            unreached=cast("Sequence[str]", each.reply.get("unreached", ())),
        )
        for each in results
        if each.error is None
    ]
    if timeout is not None:
        _wait(jobs, nodes, is_done, timeout)
    failed = failures([*results, *(NodeResult(each.node, error=each.error) for each in jobs)])
    if output is Output.JSON:
        print_json({"order": operation, "nodes": [_as_map(each) for each in jobs], "failed": failed})
    else:
        (_draw_repair if operation == "repair" else _draw)(jobs)
        if failed:
            print_stderr(f"\nkvbus: {'; '.join(each['message'] for each in failed)}")
    if failed or any(
        each.state == "goes on" or each.failures or each.corrupt_tables or each.unreached for each in jobs
    ):
        raise typer.Exit(EXIT_ERROR)


def _wait(
    jobs: Sequence[JobProgress], nodes: Mapping[str, Target], is_done: Callable[[Stats, Stats], bool], timeout: float
) -> None:
    with ThreadPoolExecutor(min(_MAX_THREADS, max(len(jobs), 1))) as pool:
        list(pool.map(partial(_poll_node, nodes, is_done, monotonic(), timeout), jobs))


def _poll_node(
    nodes: Mapping[str, Target],
    is_done: Callable[[Stats, Stats], bool],
    since: float,
    timeout: float,
    progress: JobProgress,
) -> None:
    """Poll one node until its job finishes or keeps failing, the timeout expires or the node stops responding."""
    try:
        with connected_to(nodes[progress.node]) as connection:
            while True:
                progress.after = cast("Stats", connection.client.stats())
                progress.seconds = monotonic() - since
                if is_done(progress.before, progress.after):
                    progress.state = "done"
                    return
                if progress.seconds >= timeout or (is_done is not is_repaired and progress.failures >= _MAX_FAILURES):
                    progress.state = "goes on"
                    return
                sleep(_POLL_SECONDS)
    except ClientError as error:
        progress.state = "lost"
        progress.error = type(error)(f"{progress.node} stopped responding: {error.message}")


def _draw(jobs: Sequence[JobProgress]) -> None:
    names = ["memtable_bytes", "tables", "table_bytes", "level0_depth"]
    table(
        ["node", "in memory", "tables", "table bytes", "level 0", "state"],
        [[each.node, *(_change(each, name) for name in names), _state_text(each)] for each in jobs],
        wrapped=["state"],
    )


def _draw_repair(jobs: Sequence[JobProgress]) -> None:
    rows = [[each.node, f"{_sent(each):,}", _state_text(each)] for each in jobs]
    table(["node", "records sent", "state"], rows, wrapped=["state"])


def _sent(progress: JobProgress) -> int:
    return (progress.after or progress.before).get(REPAIRED_KEYS, 0) - progress.before.get(REPAIRED_KEYS, 0)


def _change(progress: JobProgress, name: str) -> str:
    old, new = (
        NodeReport(stats=stats).engine_figure(name) for stats in (progress.before, progress.after or progress.before)
    )
    if old is None or new is None:
        return "–"
    return f"{old:,}" if old == new else f"{old:,} → {new:,}"


def _state_text(progress: JobProgress) -> str:
    after = f" after {progress.seconds:.1f} s" if progress.after is not None else ""
    problems = f"; jobs that failed: {progress.failures}, see its log" if progress.failures else ""
    if progress.failures and NodeReport(stats=progress.after or {}).is_read_only:
        problems += "; the node is read-only, so check its free disk space"
    if progress.corrupt_tables:
        problems += f"; corrupt tables skipped: {progress.corrupt_tables}, see kvbus verify"
    if progress.unreached:
        problems += f"; not compared with {', '.join(progress.unreached)}, which this node cannot reach"
    state = "still running" if progress.state == "goes on" else progress.state
    return f"{state}{after}{problems}"


def _as_map(progress: JobProgress) -> dict[str, object]:
    return {
        "node": progress.node,
        "state": progress.state,
        "seconds": round(progress.seconds, 3),
        "failures": progress.failures,
        **(
            {"records_sent": _sent(progress), "unreached": list(progress.unreached)}
            if REPAIRED_KEYS in progress.before
            else {}
        ),
        "before": _engine_only(progress.before),
        "after": None if progress.after is None else _engine_only(progress.after),
    }


def _engine_only(stats: Stats) -> dict[str, int]:
    return {name: value for name, value in stats.items() if name.startswith("engine_")}
