"""The Grafana dashboards. ``make dashboards`` writes them as JSON files to ``grafana/dashboards/``."""

from __future__ import annotations

from pathlib import Path

from grafana_foundation_sdk.builders import timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import Dashboard

from grafana.panels import board, graph, number, quantile, quantiles, states

FOLDER = Path(__file__).parent / "dashboards"
_WRITES, _READS = 'kvbus_request_seconds{op=~"put|delete"}', 'kvbus_request_seconds{op="get"}'
_CP_WRITES = 'kvbus_request_seconds{mode="cp", op=~"put|delete|cas"}'
_SYNCS = {"{{instance}}": quantile(0.99, "kvbus_wal_fsync_seconds", "instance")}
_FAILURES = 'sum(rate(kvbus_quorum_failures_total{{reason="{}"}}[rate])) or vector(0)'
_HITS, _MISSES = "sum(rate(kvbus_cache_hits_total[rate]))", "sum(rate(kvbus_cache_misses_total[rate]))"
_NOT_OK = 'sum(rate(kvbus_request_seconds_count{outcome!="ok"}[rate]))'
_ALL = "sum(rate(kvbus_request_seconds_count[rate]))"
_DOWN = (
    'avg by (job, member) (kvbus_gossip_status{status="down"}) > 0.5'
    ' or min by (job, member) (kvbus_member_state{state="down"}) == 1'
)
_STEPS = 'sum(increase(kvbus_autoscale_decisions_total{{step="{}"}}[rate])) or vector(0)'
_SAID = 'kvbus_gossip_status{status="suspect"} + ignoring(status) 2 * kvbus_gossip_status{status="down"}'


def overview() -> Dashboard:
    """Build the dashboard for overall cluster health."""
    return board(
        "overview",
        "Overview",
        "Is the cluster whole, and how are its clients served?",
        number("Nodes", "Nodes that answer Prometheus.", "count(kvbus_build_info)"),
        number(
            "Members down",
            "Members that most nodes find down.",
            f"count({_DOWN}) or vector(0)",
            alarm=1,
        ),
        number("Operations", "Operations that clients had answered, well or not.", _ALL, unit="ops"),
        number(
            "Failed",
            "Share of operations that ended with an error.",
            f"{_NOT_OK} / ({_ALL} > 0) or vector(0)",
            unit="percentunit",
            warn=0.001,
            alarm=0.01,
        ),
        number(
            "Degraded",
            "Share of operations answered by fewer copies than the keyspace's r or w.",
            f"sum(rate(kvbus_degraded_total[rate])) / ({_ALL} > 0) or vector(0)",
            unit="percentunit",
            warn=0.001,
        ),
        number(
            "Latency p99",
            "99 of 100 operations took no longer.",
            f"{quantile(0.99, 'kvbus_request_seconds')} > 0 or vector(0)",
            unit="s",
        ),
        graph(
            "Operations",
            "Operations by kind; each key of a batch counts.",
            {"{{op}}": "sum by (op) (rate(kvbus_request_seconds_count[rate]))"},
            unit="ops",
        ),
        graph(
            "Errors and degraded answers",
            "Operations by error code, and those that fewer copies answered than r or w.",
            {
                "{{outcome}}": 'sum by (outcome) (rate(kvbus_request_seconds_count{outcome!="ok"}[rate]))',
                "degraded": "sum(rate(kvbus_degraded_total[rate]))",
            },
            unit="ops",
        ),
        graph(
            "Latency",
            "From a request's arrival at a node to its reply, all kinds together.",
            quantiles("kvbus_request_seconds"),
            unit="s",
        ),
        states(
            "Members",
            "What most nodes say of each member.",
            {"{{member}}": f"ceil(quantile by (member) (0.5, {_SAID}))"},
            up="green",
            suspect="yellow",
            down="red",
        ),
        graph(
            "Load",
            "How busy the event loops are: at 100% a node can do no more. The target is that of kvbus autoscale.",
            {
                "{{instance}}": "sum by (instance) (rate(kvbus_loop_busy_seconds_total[rate]))",
                "target": "max(kvbus_autoscale_target) or vector(1)",
            },
            unit="percentunit",
        ),
        graph(
            "Nodes and steps",
            "Members, and where kvbus autoscale added one or had one leave.",
            {
                "nodes": "max(kvbus_autoscale_nodes) or count(kvbus_build_info)",
                "added": _STEPS.format("out"),
                "left": _STEPS.format("in"),
            },
        ),
    )


def quorum_latency() -> Dashboard:
    """Build the dashboard for read and write latency and its causes."""
    return board(
        "quorum-latency",
        "Quorum latency",
        "How long do reads and writes take, and what do they wait for?",
        graph("Write latency", "Puts and deletes, from arrival to reply.", quantiles(_WRITES), unit="s"),
        graph("Read latency", "Gets, from arrival to reply.", quantiles(_READS), unit="s"),
        graph(
            "Time to quorum p99",
            "Until enough copies had answered, by kind. The rest of the latency is time in queues.",
            {"{{op}}": quantile(0.99, "kvbus_quorum_seconds", "op")},
            unit="s",
        ),
        graph(
            "Latency p99 by node",
            "Of the operations that a node coordinated.",
            {"{{instance}}": quantile(0.99, "kvbus_request_seconds", "instance")},
            unit="s",
        ),
        graph(
            "Quorum failures",
            "Operations that missed the quorum that they demanded, by reason.",
            {
                "refused (no_quorum)": _FAILURES.format("no_quorum"),
                "unknown outcome (timeout)": _FAILURES.format("timeout"),
            },
            unit="ops",
        ),
        graph("Disk sync duration p99", "A write waits for the sync of each copy's commit log.", _SYNCS, unit="s"),
    )


def repairs() -> Dashboard:
    """Build the dashboard for hinted handoff, repair and rebalancing."""
    return board(
        "repairs",
        "Repairs and hand-off",
        "What do copies lack, and do they get it?",
        graph(
            "Hints pending",
            "Keys written without one of their owners, by the node that will send them when it is back.",
            {"{{instance}}": "sum by (instance) (kvbus_hints_pending)"},
        ),
        graph(
            "Partitions held for others",
            "Partitions of which a node holds copies until their owners have them.",
            {"{{instance}}": "sum by (instance) (kvbus_fallback_partitions)"},
        ),
        graph(
            "Hints sent",
            "Records sent to owners that had missed them.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_hint_replays_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Read repairs",
            "Replicas that answered a read with something older and were sent the newer record.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_read_repairs_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Repaired records",
            "Records sent to nodes whose copies lacked them: hints, and what comparisons of hash trees found.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_merkle_keys_repaired_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Anti-entropy: comparisons",
            "Finished comparisons with another node. None for minutes: nodes do not compare their copies.",
            {"comparisons": "sum(rate(kvbus_merkle_exchanges_total[rate]))"},
            unit="cps",
        ),
        *_moves(),
        states(
            "Filling",
            "Nodes whose data directory lacks what the one before it had; others answer reads in their place.",
            {"{{instance}}": "max by (instance) (kvbus_filling)"},
            whole="green",
            filling="yellow",
        ),
        graph(
            "Damaged copies",
            "Reads that met damage, and records that were read from other replicas and stored again.",
            {
                "damaged reads": "sum(rate(kvbus_damaged_reads_total[rate]))",
                "repaired records": "sum(rate(kvbus_repaired_records_total[rate]))",
            },
            unit="cps",
        ),
        graph(
            "Tombstones collected",
            "Deleted and expired keys that all nodes have forgotten. None while a member is down.",
            {"collected": "sum(rate(kvbus_collected_keys_total[rate]))"},
            unit="cps",
        ),
    )


def _moves() -> list[timeseries.Panel]:
    """Return the row of panels for membership changes."""
    return [
        graph(
            "Replicas to move",
            "Replicas of partitions that are still on their way to another node, after members came or left.",
            {"replicas": "min(kvbus_moving_replicas)"},
        ),
        graph(
            "Topology epoch",
            "Grows with each step of a change of the members. Nodes that differ for long are cut off.",
            {"{{instance}}": "max by (instance) (kvbus_topology_epoch)"},
        ),
    ]


def storage() -> Dashboard:
    """Build the dashboard for the disks and the storage engine."""
    return board(
        "storage",
        "Storage",
        "Do the disks and the storage engine keep up?",
        number(
            "Read-only nodes",
            "Nodes that refuse writes: a full disk, too many files, or too much to flush.",
            "sum(kvbus_read_only)",
            width=6,
            alarm=1,
        ),
        number(
            "Damaged tables",
            "Tables that cannot be read; other replicas answer in their place.",
            "sum(kvbus_damaged_tables)",
            width=6,
            alarm=1,
        ),
        number("Tables", "Bytes of all tables of all nodes.", "sum(kvbus_sstable_bytes)", unit="bytes", width=6),
        number(
            "Block cache hits",
            "Share of blocks that were found in memory.",
            f"{_HITS} / ({_HITS} + {_MISSES} > 0)",
            unit="percentunit",
            width=6,
        ),
        graph("Disk sync duration p99", "Syncs of the commit log; writes wait for them.", _SYNCS, unit="s"),
        graph(
            "Bytes written",
            "By flushes and compactions. Their ratio is what the data cost beyond the log.",
            {
                "flushes": "sum(rate(kvbus_flushed_bytes_total[rate]))",
                "compactions": "sum(rate(kvbus_compacted_bytes_total[rate]))",
            },
            unit="binBps",
        ),
        graph(
            "Level 0 depth",
            "Runs over each other in level 0; above 16 writers are slowed down.",
            {"{{instance}}": "max by (instance) (kvbus_level0_depth)"},
        ),
        graph(
            "Memtables that wait for their flush",
            "Above 3 writers are slowed down.",
            {"{{instance}}": "max by (instance) (kvbus_frozen_memtables)"},
        ),
        graph(
            "Disk usage",
            "Tables by level, and commit logs, of all nodes.",
            {"level {{level}}": "sum by (level) (kvbus_sstable_bytes) > 0", "log": "sum(kvbus_log_bytes)"},
            unit="bytes",
            stacked=True,
        ),
        graph(
            "Memory",
            "Memtables and cached blocks of all nodes.",
            {"memtables": "sum(kvbus_memtable_bytes)", "block cache": "sum(kvbus_cache_bytes)"},
            unit="bytes",
            stacked=True,
        ),
    )


def raft() -> Dashboard:
    """Build the dashboard for the Raft groups of CP keyspaces."""
    return board(
        "raft",
        "Raft",
        "Do the Raft groups of CP keyspaces have leaders, and do they agree in time?",
        number(
            "Without a leader",
            "Raft groups of which no member knows a leader: their keys are refused.",
            "count(max by (group) (kvbus_raft_group_has_leader) == 0) or vector(0)",
            width=8,
            alarm=1,
        ),
        number("Proposals pending", "Writes that wait for a majority.", "sum(kvbus_raft_proposals_pending)", width=8),
        number(
            "Latency p99",
            "Of writes to CP keyspaces.",
            f"{quantile(0.99, _CP_WRITES)} > 0 or vector(0)",
            unit="s",
            width=8,
        ),
        graph(
            "Leaders",
            "Partitions that each node leads; with all nodes up about as many each.",
            {"{{instance}}": "max by (instance) (kvbus_raft_leaders)"},
            stacked=True,
        ),
        graph(
            "Leader changes",
            "Each node's count of leaders that it began to follow. Many of them: nodes die, pause or lose their links.",
            {"{{instance}}": "max by (instance) (rate(kvbus_raft_leader_changes_total[rate]))"},
            unit="cps",
        ),
    )


def files() -> dict[str, str]:
    """Return each dashboard's JSON by its file name."""
    made = {
        "overview": overview(),
        "quorum-latency": quorum_latency(),
        "repairs": repairs(),
        "storage": storage(),
        "raft": raft(),
    }
    return {f"{name}.json": JSONEncoder(sort_keys=True, indent=2).encode(each) + "\n" for name, each in made.items()}


if __name__ == "__main__":
    for name, text in files().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
        print(f"wrote {FOLDER.name}/{name}")
