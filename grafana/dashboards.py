"""The Grafana dashboards. ``python -m grafana.dashboards`` writes them as JSON files to ``grafana/dashboards/``."""

from pathlib import Path

from grafana_foundation_sdk.builders import timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import Dashboard

from grafana.panels import board, graph, nodes_up, number, quantile, quantiles, states
from kvbus.core.operations import READS

FOLDER = Path(__file__).parent / "dashboards"
_IS_WRITE = f'op!~"{"|".join(sorted(READS))}"'
_WRITES, _READS = f"kvbus_request_seconds{{{_IS_WRITE}}}", 'kvbus_request_seconds{op="get"}'
_CP_WRITES = f'kvbus_request_seconds{{mode="cp", {_IS_WRITE}}}'
_SYNCS = {"{{instance}}": quantile(0.99, "kvbus_wal_fsync_seconds", "instance")}
_FAILURES = 'sum(rate(kvbus_quorum_failures_total{{reason="{}"}}[rate]))'
_HITS, _MISSES = "sum(rate(kvbus_cache_hits_total[rate]))", "sum(rate(kvbus_cache_misses_total[rate]))"
# A conflict is a regular result of a conditional write. Clients repeat an operation that gets one of the other two.
_FAILED = 'sum(rate(kvbus_operations_total{outcome!~"ok|conflict|shutting_down|stale_epoch"}[rate]))'
_ALL = "sum(rate(kvbus_operations_total[rate]))"
_DOWN = (
    'avg by (job, member) (kvbus_gossip_status{status="down"}) > 0.5'
    ' or min by (job, member) (kvbus_member_state{state="down"}) == 1'
)
_STEPS = 'sum by (job) (increase(kvbus_autoscale_decisions_total{{step="{}"}}[rate])) or on () vector(0)'
_GOSSIP_STATUS = 'kvbus_gossip_status{status="suspect"} + ignoring(status) 2 * kvbus_gossip_status{status="down"}'


def overview() -> Dashboard:
    """Build the dashboard for overall cluster health."""
    return board(
        "overview",
        "Overview",
        "Cluster health, throughput, errors and latency.",
        nodes_up(),
        number(
            "Members down",
            "Members that most nodes consider down.",
            f"count({_DOWN}) or vector(0)",
            alarm=1,
        ),
        number("Operations", "Client operations per second, including failed and refused ones.", _ALL, unit="ops"),
        number(
            "Failed",
            "Share of operations that failed or were refused. Conflicts and redirections to another node do not count.",
            f"{_FAILED} / ({_ALL} > 0)",
            unit="percentunit",
            warn=0.001,
            alarm=0.01,
        ),
        number(
            "Degraded",
            "Share of operations answered by fewer replicas than the keyspace's r or w.",
            f"sum(rate(kvbus_degraded_total[rate])) / ({_ALL} > 0)",
            unit="percentunit",
            warn=0.001,
        ),
        number(
            "Latency p99",
            "The 99th percentile of the latency of all operations.",
            f"{quantile(0.99, 'kvbus_request_seconds')} > 0",
            unit="s",
        ),
        graph(
            "Operations",
            "Operations per second by type, without refusals. Each key in a batch counts as one operation.",
            {"{{op}}": 'sum by (op) (rate(kvbus_request_seconds_count{outcome!="overloaded"}[rate])) > 0'},
            unit="ops",
        ),
        graph(
            "Errors and degraded replies",
            "Failed operations by error code, and operations answered by fewer replicas than r or w. The list of error "
            "codes is empty while no operation fails.",
            {
                "{{outcome}}": 'sum by (outcome) (rate(kvbus_operations_total{outcome!="ok"}[rate])) > 0',
                "degraded": "sum(rate(kvbus_degraded_total[rate]))",
            },
            unit="ops",
        ),
        graph(
            "Latency",
            "Time from a request's arrival at a node to its reply, including queues. See also kvbus slowlog.",
            quantiles("kvbus_request_seconds"),
            unit="s",
        ),
        states(
            "Members",
            "The status of each member according to most nodes.",
            {"{{member}}": f"ceil(quantile by (member) (0.5, {_GOSSIP_STATUS}))"},
            up="green",
            suspect="yellow",
            down="red",
        ),
        graph(
            "Load",
            "Event loop utilization. A node is saturated at 100%. The target line comes from kvbus autoscale.",
            {
                "{{instance}}": "sum by (instance) (rate(kvbus_loop_busy_seconds_total[rate]))",
                "target {{job}}": "max by (job) (kvbus_autoscale_target) or on () vector(1)",
            },
            unit="percentunit",
        ),
        graph(
            "Nodes and scaling steps",
            "The number of members, and the nodes that kvbus autoscale added or decommissioned.",
            {
                "nodes {{job}}": "max by (job) (kvbus_autoscale_nodes) or on () count(kvbus_build_info)",
                "added {{job}}": _STEPS.format("out"),
                "decommissioned {{job}}": _STEPS.format("in"),
            },
        ),
    )


def load() -> Dashboard:
    """Build the dashboard that shows which keyspaces and which background work cause the load."""
    return board(
        "load",
        "Load",
        "Operations, refusals, traffic and size by keyspace, and CPU time by kind of background work.",
        _by_keyspace("Operations", "Operations that were not refused. Each key counts as one.", "operations", "ops"),
        _by_keyspace("Refusals", "Operations that were refused as overloaded, including retries.", "refused", "ops"),
        _by_keyspace("Bytes received", "Size of the clients' requests.", "received_bytes", "binBps"),
        _by_keyspace("Bytes sent", "Size of the replies to clients.", "sent_bytes", "binBps"),
        graph(
            "Stored size by keyspace",
            "Approximate size of all replicas, including data that compaction has yet to remove.",
            {"{{keyspace}}": "sum by (keyspace) (kvbus_keyspace_stored_bytes)"},
            unit="bytes",
            stacked=True,
        ),
        graph(
            "Quota usage by keyspace",
            "Size on the fullest node, as a share of the quota. Above 100%, the keyspace refuses new data.",
            {"{{keyspace}}": "max by (keyspace) (kvbus_keyspace_stored_bytes / kvbus_keyspace_quota_bytes)"},
            unit="percentunit",
        ),
        graph(
            "History size by keyspace",
            "Uncompressed size of the changes that the fullest node keeps for feeds. It levels off after history_ms. "
            "The panel is empty while no keyspace has a history.",
            {"{{keyspace}}": "max by (keyspace) (kvbus_keyspace_history_bytes)"},
            unit="bytes",
        ),
        graph(
            "History age by keyspace",
            "Age of the oldest change that a feed can still read. It should not stay above history_ms. "
            "The panel is empty while no keyspace has a history.",
            {"{{keyspace}}": "max by (keyspace) (kvbus_keyspace_history_age_seconds)"},
            unit="s",
        ),
        graph(
            "Archive age by keyspace",
            "Age of the latest state that can be restored. A keyspace without writes is archived once a minute. "
            "The panel is empty while no kvbus backup --follow has run.",
            {"{{keyspace}}": "time() - max by (keyspace) (kvbus_last_archive_timestamp_seconds > 0)"},
            unit="s",
        ),
        graph(
            "Size by index",
            "Approximate size of all replicas of each index. The panel is empty while no keyspace has an index.",
            {"{{keyspace}} {{index}}": "sum by (keyspace, index) (kvbus_index_bytes)"},
            unit="bytes",
            stacked=True,
        ),
        graph(
            "Progress by index",
            "Share of each index that the slowest node has built. Queries can fail until it reaches 100%. "
            "The panel is empty while no keyspace has an index.",
            {"{{keyspace}} {{index}}": "min by (keyspace, index) (kvbus_index_built_ratio)"},
            unit="percentunit",
        ),
        graph(
            "Background CPU by kind",
            "Share of one CPU that the event loop spends on background work, averaged over the nodes.",
            {"{{kind}}": "avg by (kind) (rate(kvbus_background_cpu_seconds_total[rate]))"},
            unit="percentunit",
            stacked=True,
        ),
        graph(
            "Refusals by node",
            "If only some nodes refuse operations, run kvbus hotkeys, and look for a slow disk.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_keyspace_refused_total[rate]))"},
            unit="ops",
        ),
        graph(
            "Limited requests",
            "Requests that a limit has refused or delayed by 50 ms or more. The runbook KvbusOverloaded explains each.",
            {"{{limit}}": "sum by (limit) (rate(kvbus_limited_requests_total[rate]))"},
            unit="reqps",
            stacked=True,
        ),
    )


def _by_keyspace(title: str, description: str, counter: str, unit: str) -> timeseries.Panel:
    query = f"sum by (keyspace) (rate(kvbus_keyspace_{counter}_total[rate]))"
    return graph(f"{title} by keyspace", description, {"{{keyspace}}": query}, unit=unit, stacked=True)


def quorum_latency() -> Dashboard:
    """Build the dashboard for read and write latency and its causes."""
    return board(
        "quorum-latency",
        "Quorum latency",
        "Read and write latency, and the time spent waiting for quorums and disks.",
        graph("Write latency", "All writes and transactions, from arrival to reply.", quantiles(_WRITES), unit="s"),
        graph("Read latency", "Gets, from arrival to reply.", quantiles(_READS), unit="s"),
        graph(
            "Time to quorum p99",
            "Time until enough replicas have responded to a successful operation. It omits the time in queues.",
            {"{{op}} ({{mode}})": f"{quantile(0.99, 'kvbus_quorum_seconds', 'op, mode')} > 0"},
            unit="s",
        ),
        graph(
            "Latency p99 by node",
            "Latency of the operations that each node received from clients.",
            {"{{instance}}": quantile(0.99, "kvbus_request_seconds", "instance")},
            unit="s",
        ),
        graph(
            "Quorum failures",
            "Operations that did not reach their strict quorum, by reason.",
            {
                "rejected (no_quorum)": _FAILURES.format("no_quorum"),
                "unknown outcome (timeout)": _FAILURES.format("timeout"),
            },
            unit="ops",
        ),
        graph(
            "Fsync latency p99", "A replica acknowledges a write after the fsync of its commit log.", _SYNCS, unit="s"
        ),
    )


def repairs() -> Dashboard:
    """Build the dashboard for hinted handoff, repair and rebalancing."""
    return board(
        "repairs",
        "Repairs and hinted handoff",
        "Hinted handoff, read repair, anti-entropy and rebalancing.",
        graph(
            "Hints pending",
            "Keys whose writes an owner has missed, by the node that will send them when the owner returns.",
            {"{{instance}}": "sum by (instance) (kvbus_hints_pending)"},
        ),
        graph(
            "Fallback partitions",
            "Partitions whose data a fallback node holds until it has been handed off to the owners.",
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
            "Replicas that returned stale data to a read and were sent the newer record.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_read_repairs_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Repaired records",
            "AP records sent to other replicas for hinted handoff, anti-entropy, rebuilds and rebalancing.",
            {"{{instance}}": "sum by (instance) (rate(kvbus_merkle_keys_repaired_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Anti-entropy exchanges",
            "Completed Merkle tree exchanges. If there are none for minutes, anti-entropy is not running.",
            {"exchanges": "sum(rate(kvbus_merkle_exchanges_total[rate]))"},
            unit="cps",
        ),
        *_rebalancing_panels(),
        states(
            "Rebuilding",
            "Nodes that are rebuilding an emptied or restored data directory. Other replicas serve their reads.",
            {"{{instance}}": "max by (instance) (kvbus_filling)"},
            complete="green",
            rebuilding="yellow",
        ),
        graph(
            "Corrupt records",
            "Reads that found corrupt data, and records that were restored from other replicas.",
            {
                "corrupt reads": "sum(rate(kvbus_damaged_reads_total[rate]))",
                "repaired records": "sum(rate(kvbus_repaired_records_total[rate]))",
            },
            unit="cps",
        ),
        graph(
            "Tombstones collected",
            "Deleted and expired keys removed by tombstone garbage collection, which pauses while a member is down.",
            {"collected": "sum(rate(kvbus_collected_keys_total[rate]))"},
            unit="cps",
        ),
        graph(
            "Collection lag",
            "How long the oldest removable record has waited. Disk usage grows while this value keeps rising.",
            {"{{instance}} {{mode}}": "max by (instance, mode) (kvbus_collection_lag_seconds)"},
            unit="s",
        ),
    )


def _rebalancing_panels() -> list[timeseries.Panel]:
    """Return the row of panels for membership changes."""
    return [
        graph(
            "Replicas to move",
            "Partition replicas that rebalancing has yet to move after a membership change.",
            {"replicas": "min(kvbus_moving_replicas)"},
        ),
        graph(
            "Topology epoch",
            "Increases with each step of a membership change. A node that lags for long is isolated from the others.",
            {"{{instance}}": "max by (instance) (kvbus_topology_epoch)"},
        ),
    ]


def storage() -> Dashboard:
    """Build the dashboard for the disks and the storage engine."""
    return board(
        "storage",
        "Storage",
        "Disk latency, flushes, compactions, and disk and memory usage.",
        number(
            "Read-only nodes",
            "Nodes that reject writes because of a full disk, too many open files or a flush backlog.",
            "sum(kvbus_read_only)",
            width=6,
            alarm=1,
        ),
        number(
            "Corrupt tables",
            "Tables that cannot be read. Other replicas serve the affected requests.",
            "sum(kvbus_damaged_tables)",
            width=6,
            alarm=1,
        ),
        number("Tables", "Total size of the tables on all nodes.", "sum(kvbus_sstable_bytes)", unit="bytes", width=6),
        number(
            "Block cache hits",
            "Share of blocks that were found in memory. The panel is empty while no read needs a block of a table.",
            f"{_HITS} / ({_HITS} + {_MISSES} > 0)",
            unit="percentunit",
            width=6,
        ).no_value("No block reads"),
        graph("Fsync latency p99", "Fsync latency of the commit log. Writes wait for the fsync.", _SYNCS, unit="s"),
        graph(
            "Bytes written",
            "Bytes of new tables. The ratio of compactions to flushes is the write amplification beyond the log.",
            {
                "flushes": "sum(rate(kvbus_flushed_bytes_total[rate]))",
                "compactions": "sum(rate(kvbus_compacted_bytes_total[rate]))",
                "transfers": "sum(rate(kvbus_loaded_bytes_total[rate]))",
            },
            unit="binBps",
        ),
        graph(
            "Level 0 depth",
            "Overlapping sorted runs in level 0. Large values keep up to 13. Writes are throttled above 16.",
            {"{{instance}}": "max by (instance) (kvbus_level0_depth)"},
        ),
        graph(
            "Memtables waiting to be flushed",
            "Writes are throttled when there are more than 3.",
            {"{{instance}}": "max by (instance) (kvbus_frozen_memtables)"},
        ),
        graph(
            "Disk usage",
            "Size of the tables by level and of the commit logs, summed over all nodes. The list of levels is empty "
            "while no node has flushed a memtable.",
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
        "Leadership and write latency of the Raft groups of CP keyspaces.",
        number(
            "Without a leader",
            "Raft groups in which no member knows a leader. Operations on their keys are rejected.",
            "sum(max by (group) (kvbus_raft_group_has_leader) == bool 0)",
            width=8,
            alarm=1,
        ),
        number(
            "Proposals pending", "Writes that are waiting for a majority.", "sum(kvbus_raft_proposals_pending)", width=8
        ),
        number(
            "Latency p99",
            "The 99th percentile of the write latency of CP keyspaces.",
            f"{quantile(0.99, _CP_WRITES)} > 0",
            unit="s",
            width=8,
        ),
        graph(
            "Leaders",
            "Raft groups that each node leads. The counts should be about equal when all nodes are up.",
            {"{{instance}}": "max by (instance) (kvbus_raft_leaders)"},
            stacked=True,
        ),
        graph(
            "Leader changes",
            "Leader changes seen by each node. A high rate means that nodes crash, pause or lose their links.",
            {"{{instance}}": "max by (instance) (rate(kvbus_raft_leader_changes_total[rate]))"},
            unit="cps",
        ),
    )


def files() -> dict[str, str]:
    """Return each dashboard's JSON by its file name."""
    made = {
        "overview": overview(),
        "load": load(),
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
