"""The cluster as the console draws it: the results of ``kvbus status``, ``kvbus check`` and ``kvbus top``."""

from collections.abc import Collection, Mapping, Sequence
from typing import cast

from kvbus.cli.connection import moving_replicas
from kvbus.cli.status.command import status_report
from kvbus.cli.status.findings import (
    clock_warnings,
    member_state,
    problems,
    replica_set,
    restart_warnings,
)
from kvbus.cli.status.guarantees import guarantees
from kvbus.cli.status.keyspace_sizes import quota_warnings
from kvbus.cli.status.monitor import Monitor
from kvbus.cli.status.rates import StatsWindow, keyspace_rates, stored_kib
from kvbus.cli.status.survey import Progress, Survey, lost_links
from kvbus.client.replies import Fields
from kvbus.core.capabilities import keeps_siblings, keyspace_capabilities


def cluster_view(monitor: Monitor) -> dict[str, object]:
    survey = monitor.survey()
    report = status_report(survey)
    names = [node["name"] for node in survey.topology["nodes"]]
    owners = survey.topology["owners"]
    responding = {name: each for name, each in survey.reports.items() if each.stats}
    lost = lost_links({name: each.members for name, each in responding.items()})
    leaving = [node.name for node in survey.members if node.is_leaving]
    groups = survey.topology.get("raft_groups", {})
    leaders = raft_leaders(survey)
    owning = {names[index] for row in owners for index in row}
    starting = [name for name in survey.reports if monitor.has_just_joined(name) and name not in owning]
    run = len(owners) // max(groups.values(), default=len(owners))
    return report | {
        "nodes": [
            {
                **described,
                "tone": (state := member_state(node, survey.reports[node.name])).tone,
                "is_up": state.is_up,
                "ops_per_second": monitor.windows[node.name].per_second("answered_total"),
                "p50_ms": monitor.windows[node.name].latency_ms(0.5),
                "p99_ms": monitor.windows[node.name].latency_ms(0.99),
            }
            for node, described in zip(survey.members, cast("Sequence[Fields]", report["nodes"]), strict=True)
        ],
        "keyspaces": _keyspaces(survey, cast("Mapping[str, Fields]", report["keyspaces"])),
        "keyspace_loads": _keyspace_loads(monitor.windows.values(), cast("Mapping[str, Fields]", report["keyspaces"])),
        "allowed_keyspaces": survey.hello.get("allowed_keyspaces"),
        "owners": [[names[index] for index in row] for row in owners],
        "moves": [(partition, names[target]) for partition, _, target in moving_replicas(survey.topology)],
        "rebalancing": Progress.of(survey.topology).text(leaving, responding.values()),
        "copied": sum(each.copied_replicas for each in responding.values()),
        "group_leaders": leaders[::run],
        "broken_links": [(name, other) for name, others in lost.items() for other in others],
        "findings": [
            *(each._asdict() for each in problems(survey) if each.name not in starting),
            *({"about": "clock", "message": warning} for warning in clock_warnings(survey)),
            *({"about": "quota", "message": warning} for warning in quota_warnings(survey)),
            *({"about": "restarts", "message": warning} for warning in restart_warnings(survey)),
        ],
        "accepts_faults": bool(monitor.accept_faults),
    }


def raft_leaders(survey: Survey) -> list[str | None]:
    """Return the name of each partition's Raft leader. The list is empty if the cluster has no Raft groups.

    Only a node's report about itself counts, because the others keep naming a dead leader until an election.
    """
    partitions = len(survey.topology["owners"])
    leaders: list[str | None] = [None] * partitions if survey.topology.get("raft_keyspaces") else []
    for name, report in survey.reports.items() if leaders else ():
        for partition, index in enumerate(report.topology.get("leaders", ())):
            if index is not None and report.topology["nodes"][index]["name"] == name:
                leaders[partition] = name
    return leaders


def _keyspaces(survey: Survey, settings: Mapping[str, Fields]) -> list[Fields]:
    owners = survey.topology["owners"]
    replicas = replica_set(owners[0], survey.topology["nodes"])
    return [
        {
            **each,
            "name": name,
            "guarantees": guarantees(each, capabilities := keyspace_capabilities(survey.hello, name), replicas),
            "checks_versions": capabilities.is_linearizable or keeps_siblings(capabilities, each),
        }
        for name, each in settings.items()
    ]


def _keyspace_loads(windows: Collection[StatsWindow], keyspaces: Mapping[str, Fields]) -> list[Fields]:
    """Return the load, the size and the quota of each keyspace. A figure is None if no node reports it."""
    served, refused = keyspace_rates(windows, "operations_total"), keyspace_rates(windows, "refused_total")
    received, sent = keyspace_rates(windows, "received_kib_total"), keyspace_rates(windows, "sent_kib_total")

    def in_bytes(kib: float | None) -> int | None:
        return None if kib is None else round(kib * 1024)

    return [
        {
            "name": name,
            "ops_per_second": served.get(name),
            "refused_per_second": refused.get(name),
            "received_bytes_per_second": in_bytes(received.get(name)),
            "sent_bytes_per_second": in_bytes(sent.get(name)),
            "stored_bytes": in_bytes(stored_kib(windows, name)),
            "largest_node_bytes": each["largest_node_bytes"],
            "quota_bytes": each.get("quota_bytes"),
        }
        for name, each in keyspaces.items()
    ]
