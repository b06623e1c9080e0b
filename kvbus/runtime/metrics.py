"""A node's Prometheus metrics.

The collector reads the state machines' own counters at scrape time, so exporting them adds no cost to an operation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import count as count_up

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, SummaryMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from kvbus.core.metrics import Histogram
from kvbus.core.node import Node
from kvbus.core.topology.changes import moving
from kvbus.core.topology.tables import Topology
from kvbus.core.types import NodeIndex

Gauges = Callable[[], Mapping[str, float]]
Refused = Mapping[tuple[str, str], int]
"""The number of rejected connections, by port and reason."""


class NodeCollector(Collector):
    """Converts one node's counters into metric families, with the prefix ``kvbus_`` and in base units."""

    def __init__(
        self, node: Node, world: Gauges, clock: Callable[[], float], refused: Callable[[], Refused] = dict
    ) -> None:
        self._node = node
        self._world = world
        self._refused = refused
        self._clock = clock

    def collect(self) -> Iterable[Metric]:
        """Yield every metric family. The registry calls this once per scrape."""
        metrics, node = self._node.metrics, self._node
        requests = HistogramMetricFamily(
            "kvbus_request_seconds", "Time from a request's arrival to its reply.", labels=["op", "mode", "outcome"]
        )
        for labels, histogram in metrics.request_seconds.items():
            _add(requests, labels, histogram)
        yield requests
        quorums = HistogramMetricFamily(
            "kvbus_quorum_seconds", "Time until the quorum was reached.", labels=["op", "mode"]
        )
        for pair, histogram in metrics.quorum_seconds.items():
            _add(quorums, pair, histogram)
        yield quorums
        failures = CounterMetricFamily(
            "kvbus_quorum_failures", "Operations that missed their quorum.", labels=["reason"]
        )
        for reason, count in metrics.quorum_failures.items():
            failures.add_metric([reason], count)
        yield failures
        yield CounterMetricFamily(
            "kvbus_degraded",
            "Puts, gets and deletes answered by fewer copies than the keyspace's r or w.",
            value=metrics.degraded_total,
        )
        fsync = HistogramMetricFamily("kvbus_wal_fsync_seconds", "Time of one sync of the commit log.", labels=[])
        _add(fsync, (), metrics.fsync_seconds)
        yield fsync
        siblings = HistogramMetricFamily(
            "kvbus_siblings",
            "Siblings that a coordinated write left at its key; over 25 somebody forgets ctx.",
            labels=[],
        )
        _add(siblings, (), metrics.siblings)
        yield siblings
        members = GaugeMetricFamily(
            "kvbus_member_state",
            "1 for the state each member is in, by this node's evidence.",
            labels=["member", "state"],
        )
        living = set(node.topology.state.living())
        for index, state in node.links.states(self._clock()).items():
            if index not in living:
                continue
            for each in ("up", "silent", "down"):
                members.add_metric([node.topology.members[index].name, each], float(each == state))
        yield members
        thought = GaugeMetricFamily(
            "kvbus_gossip_status",
            "1 for what each member is by the word of all: up, suspect or down.",
            labels=["member", "status"],
        )
        for index, verdict in node.gossip.verdicts(node.topology).items():
            if index not in living:
                continue
            for each in ("up", "suspect", "down"):
                thought.add_metric([node.topology.members[index].name, each], float(each == verdict.status))
        yield thought
        yield CounterMetricFamily(
            "kvbus_gossip_rounds", "Rounds of gossip that this node has made.", value=node.gossip.rounds_total
        )
        yield from self._simple()

    def _simple(self) -> Iterable[Metric]:
        node, metrics = self._node, self._node.metrics
        engine = node.engine.stats()
        yield CounterMetricFamily(
            "kvbus_shed",
            "Operations refused as overload; a request that was not opened is one.",
            value=metrics.shed_total,
        )
        yield CounterMetricFamily(
            "kvbus_bad_requests", "Requests refused before any node code ran.", value=metrics.bad_requests_total
        )
        yield CounterMetricFamily(
            "kvbus_damaged_reads",
            "Reads and scans of this node's copy that met damage; other replicas answered, if there were any.",
            value=metrics.damaged_reads_total,
        )
        yield from _healing(node)
        if (mode := node.modes.get("cp")) is not None:
            yield from _raft(mode.status())
            yield _led_groups(node.topology, node.identity.me, mode.leaders())
        yield CounterMetricFamily(
            "kvbus_peer_protocol_errors",
            "Peer frames that break the protocol.",
            value=metrics.peer_protocol_errors_total,
        )
        refused = CounterMetricFamily(
            "kvbus_refused_connections", "Connections refused because of their keys.", labels=["port", "reason"]
        )
        for labels, count in self._refused().items():
            refused.add_metric(labels, count)
        yield refused
        yield CounterMetricFamily("kvbus_links_lost", "Links to peers that went down.", value=node.links.lost_total)
        yield GaugeMetricFamily("kvbus_topology_epoch", "The topology's epoch.", value=node.topology.epoch)
        yield GaugeMetricFamily(
            "kvbus_moving_replicas",
            "Replicas of partitions, of all nodes, that are still on their way to another one.",
            value=len(moving(node.topology.state)),
        )
        yield GaugeMetricFamily("kvbus_pending_operations", "Operations in flight.", value=node.pending())
        yield GaugeMetricFamily("kvbus_memtable_bytes", "Keys and records in memory.", value=engine["memtable_bytes"])
        yield GaugeMetricFamily(
            "kvbus_keys", "Keys at most: tombstones and overwritten versions count.", value=engine["keys"]
        )
        yield GaugeMetricFamily("kvbus_log_bytes", "Bytes of the commit log.", value=engine["log_bytes"])
        yield from _storage(engine)
        yield from _resources(metrics.resources())
        info = GaugeMetricFamily(
            "kvbus_build_info",
            "1, with the software's version and the names of node and cluster.",
            labels=["version", "node", "cluster"],
        )
        info.add_metric([node.identity.version, node.identity.name, node.identity.cluster], 1)
        yield info
        for name, value in self._world().items():
            family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            yield family(f"kvbus_{name.removesuffix('_total')}", "Of the runtime.", value=value)


def _raft(status: Mapping[str, int]) -> Iterable[Metric]:
    """Yield the metrics of this node's Raft groups, which serve the CP keyspaces."""
    groups = status["groups"]
    yield GaugeMetricFamily("kvbus_raft_groups", "Raft groups that this node is a member of.", value=groups)
    has_leader = groups - status["groups_without_leader"]
    yield GaugeMetricFamily("kvbus_raft_has_leader", "Those of which it knows the leader.", value=has_leader)
    yield GaugeMetricFamily("kvbus_raft_leaders", "Those that it leads.", value=status["leaders"])
    yield CounterMetricFamily(
        "kvbus_raft_leader_changes",
        "Times that it began to follow another leader.",
        value=status["leader_changes_total"],
    )
    yield GaugeMetricFamily(
        "kvbus_raft_proposals_pending", "Entries that wait for a majority.", value=status["pending_proposals"]
    )


def _led_groups(topology: Topology, me: NodeIndex, leaders: Mapping[int, NodeIndex]) -> Metric:
    """Report each Raft group separately, so that a query across its members can detect a leaderless group."""
    led = GaugeMetricFamily(
        "kvbus_raft_group_has_leader", "Whether this member of a Raft group knows its leader.", labels=["group"]
    )
    for group in dict.fromkeys(topology.raft_group_of):
        if me in topology.raft_voters[group]:
            led.add_metric([str(group)], float(group in leaders))
    return led


def _resources(used: Mapping[str, int]) -> Iterable[Metric]:
    """Yield the node's CPU time and free disk space. These values exist only on a real machine."""
    if "loop_busy_ms_total" in used:
        yield CounterMetricFamily(
            "kvbus_loop_busy_seconds",
            "Time on a processor of the event loop's thread; near 1 a second the node can do no more.",
            value=used["loop_busy_ms_total"] / 1e3,
        )
    if "disk_free_mib" in used:
        yield GaugeMetricFamily("kvbus_disk_free_bytes", "Room where the data lie.", value=used["disk_free_mib"] << 20)


def _healing(node: Node) -> Iterable[Metric]:
    """Yield the metrics of repair, rebuilding, hinted handoff, anti-entropy and tombstone garbage collection."""
    metrics, status = node.metrics, [mode.status() for mode in node.modes.values()]
    yield CounterMetricFamily(
        "kvbus_repaired_records",
        "Records read from all other replicas because this node's copy was damaged, and stored here again.",
        value=metrics.repaired_records_total,
    )
    yield GaugeMetricFamily(
        "kvbus_filling",
        "1 while the data directory lacks what the one before it had, and reads go to other replicas.",
        value=max(each.get("filling", 0) for each in status),
    )
    yield CounterMetricFamily(
        "kvbus_read_repairs",
        "Answers of replicas that lacked something that others had, and were sent it.",
        value=metrics.read_repairs_total,
    )
    yield GaugeMetricFamily(
        "kvbus_hints_pending",
        "Keys that were written without one of their owners, which gets them when it is back.",
        value=max(each.get("pending_hints", 0) for each in status),
    )
    yield GaugeMetricFamily(
        "kvbus_fallback_partitions",
        "Partitions of others of which this node holds copies until their owners have them.",
        value=max(each.get("fallback_partitions", 0) for each in status),
    )
    yield CounterMetricFamily(
        "kvbus_hint_replays", "Records of both that were sent to their owners.", value=metrics.hint_replays_total
    )
    yield CounterMetricFamily(
        "kvbus_merkle_exchanges",
        "Comparisons of all copies that this node shares with another one, which it began and finished.",
        value=metrics.merkle_exchanges_total,
    )
    yield CounterMetricFamily(
        "kvbus_merkle_keys_repaired",
        "Records that this node sent to others whose copies lacked them.",
        value=metrics.merkle_keys_repaired_total,
    )
    yield CounterMetricFamily(
        "kvbus_collected_keys",
        "Deleted and expired keys that this node has forgotten, as all others did.",
        value=metrics.collected_keys_total,
    )


_STORAGE_GAUGES = {
    "read_only": "1 while writes are refused: the disk is full, files have run out, or flushes are far behind.",
    "frozen_memtables": "Memtables that wait for their flush.",
    "level0_depth": "Runs over each other in level 0: each is one more place to look for a key.",
    "damaged_tables": "Tables that cannot be read, and those that compaction leaves alone because of them.",
    "cache_bytes": "Bytes of cached blocks.",
}
_STORAGE_COUNTERS = {
    "cache_hits": "Blocks found in the block cache.",
    "cache_misses": "Blocks read from the disk.",
    "bloom_probes": "Bloom filters asked.",
    "bloom_false_positives": "Filters that said maybe of a key that was not there.",
    "flushed_bytes": "Bytes of tables that flushes wrote.",
    "compacted_bytes": "Bytes of tables that compactions wrote.",
    "maintenance_failures": "Flushes and compactions that failed and were tried again.",
}


def _storage(engine: Mapping[str, int]) -> Iterable[Metric]:
    """Yield the metrics of a table-based engine, omitting those that the engine does not provide."""
    for name, help_text in _STORAGE_GAUGES.items():
        if name in engine:
            yield GaugeMetricFamily(f"kvbus_{name}", help_text, value=engine[name])
    for name, help_text in _STORAGE_COUNTERS.items():
        if name in engine:
            yield CounterMetricFamily(f"kvbus_{name.replace('positives', 'positive')}", help_text, value=engine[name])
    levels = GaugeMetricFamily("kvbus_sstable_bytes", "Bytes of tables.", labels=["level"])
    for level in count_up():
        if f"level{level}_bytes" not in engine:
            break
        levels.add_metric([str(level)], engine[f"level{level}_bytes"])
    if levels.samples:
        yield levels
    for job, total in (("flush", "flushes"), ("compaction", "compactions")):
        if total in engine:
            seconds = SummaryMetricFamily(f"kvbus_{job}_seconds", f"Time from a {job}'s begin to its result.")
            seconds.add_metric([], count_value=engine[total], sum_value=engine[f"{job}_us"] / 1e6)
            yield seconds


def registry_for(collector: NodeCollector) -> CollectorRegistry:
    """Return a new registry that contains only ``collector``."""
    registry = CollectorRegistry()
    registry.register(collector)
    return registry


def _add(family: HistogramMetricFamily, labels: tuple[str, ...], histogram: Histogram) -> None:
    buckets: list[tuple[str, float]] = []
    total = 0
    for bound, count in zip((*histogram.bounds, float("inf")), histogram.counts, strict=True):
        total += count
        buckets.append(("+Inf" if bound == float("inf") else str(float(bound)), total))
    family.add_metric(list(labels), buckets=buckets, sum_value=histogram.total)
