"""``kvbus check``: a cluster health check for scripts and monitoring."""

from collections.abc import Iterator, Mapping
from typing import cast

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    DeadlineOption,
    OutputOption,
)
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_stderr, report_errors, say
from kvbus.cli.status.findings import access_warnings, disk_warnings, findings, names, restart_warnings
from kvbus.cli.status.ignored_modes import ignored_mode_warnings
from kvbus.cli.status.keyspace_sizes import quota_warnings
from kvbus.cli.status.survey import Survey, survey_cluster
from kvbus.client.facts import TopologyReply
from kvbus.core.capabilities import BUILT_IN
from kvbus.core.placement.shared_hosts import host_of, shared_host_warnings


def check(
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check the health of the cluster.

    The command prints "ok" if the cluster is healthy. Otherwise it prints one line per problem and exits with status 1.
    It reports lost data, members that are down, hung, suspect, flapping or slow or that cannot flush, links that are
    down, keyspaces that reject requests, unfinished restores, missing replicas, and access rules that a member cannot
    read or that have differed for ten minutes. It also warns on standard error if a disk is filling up, a member is
    restarted repeatedly, access rules differ, a node ignores a mode in its file, replicas of a partition share a host,
    or the cluster has outgrown its Raft groups. A warning is not a failure.
    """
    with report_errors(output), connected(cluster) as connection:
        survey = survey_cluster(connection, deadline_ms)
        problems = findings(survey)
    if output is Output.JSON:
        print_json(
            {"cluster": survey.hello["cluster"], "ok": not problems, "findings": [each._asdict() for each in problems]}
        )
    elif problems:
        for each in problems:
            say(each.message)
    else:
        # kvbus can detect missing replicas only in the built-in modes, because it relies on their statistics.
        unchecked = [name for name, keyspace in survey.facts.keyspaces.items() if keyspace.mode not in BUILT_IN]
        replicas = (
            f"; kvbus cannot check the data of {names(unchecked)}" if unchecked else ", and no replica is missing"
        )
        say(f"ok: all {len(survey.members)} nodes of {survey.hello['cluster']} are up{replicas}")
    for warning in (
        *disk_warnings(survey),
        *quota_warnings(survey),
        *restart_warnings(survey),
        *access_warnings(survey),
        *_mode_warnings(survey),
        *_warnings(survey.topology),
    ):
        print_stderr(f"kvbus: {warning}")
    if problems:
        raise typer.Exit(EXIT_ERROR)


def _mode_warnings(survey: Survey) -> Iterator[str]:
    ignored = {node: report.hello.get("ignored_modes", {}) for node, report in survey.reports.items()}
    modes = {name: each.mode for name, each in survey.facts.keyspaces.items()}
    return ignored_mode_warnings(modes, cast("Mapping[str, Mapping[str, str]]", ignored))


def _warnings(topology: TopologyReply) -> list[str]:
    nodes = topology["nodes"]
    hosts = [host_of(node["client"] or "") for node in nodes]
    owners = topology["owners"]
    warnings = shared_host_warnings(hosts, owners)
    groups = max(topology.get("raft_groups", {}).values(), default=0)
    holders = sum(not (node.get("status") == "gone" or node.get("leaving") or node.get("witness")) for node in nodes)
    if 0 < (usable := groups * max(map(len, owners))) < holders:
        warnings.append(
            f"{groups} Raft groups can use only {usable} of the {holders} nodes, so further nodes do not speed up CP "
            "keyspaces; for more groups, copy the data into a cluster from kvbus init --expect-nodes"
        )
    return warnings
