"""A survey of the cluster, which combines every member's statistics and its view of the other members."""

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from statistics import median_low
from time import time
from typing import NamedTuple, cast

from kvbus.cli.connection import CONDITIONS, ClusterConnection, NodeView, Target, connected_to, listens, moving_replicas
from kvbus.client.facts import ClusterFacts, TopologyReply, typed_topology
from kvbus.cluster.clock import TOLERANCE_MS
from kvbus.core.health.probation import culprits
from kvbus.core.topology.loss_report import LossReport
from kvbus.errors import ClientError, Unsupported

REPAIRED_KEYS = "ap_repaired_keys_total"
_AWAITED = "ap_collection_waits_for_"
_MAX_THREADS = 16
_SILENT = ("timeout", "unreachable")
_BADNESS = {"suspect": 1, "down": 2}
FAILED_MEMBER_MS = 1000
"""How long a listing waits for a member that the first node has lost. The command itself may still reach it."""


class _Stat[T]:
    """An attribute of :class:`NodeReport` that ``convert`` derives from one statistic, or from None if it is absent."""

    def __init__(self, convert: Callable[[int | None], T], name: str) -> None:
        self._convert, self._name = convert, name

    def __get__(self, report: NodeReport, owner: type) -> T:
        return self._convert(report.stats.get(self._name))


def _figure(name: str) -> _Stat[int | None]:
    return _Stat(lambda value: value, name)


def _count(name: str) -> _Stat[int]:
    return _Stat(lambda value: value or 0, name)


def _flag(name: str) -> _Stat[bool]:
    return _Stat(bool, name)


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One member's replies. All fields are empty if it did not respond, except that ``error`` may give the reason."""

    hello: Mapping[str, object] = field(default_factory=dict[str, object])
    topology: TopologyReply = field(default_factory=lambda: typed_topology({}))
    stats: Mapping[str, int] = field(default_factory=dict[str, int])
    members: Sequence[NodeView] = ()
    """This node's view of the members."""
    rules: Sequence[Mapping[str, object]] = ()
    """The fault injection rules that are active on this node."""
    error: str = ""
    clock_ahead: float = 0.0
    """How many seconds, at least, the node's clock is ahead of this machine's. It is negative if the node is behind."""

    record_count = _figure("engine_keys")
    epoch = _figure("topology_epoch")
    corrupt_tables = _count("engine_damaged_tables")
    lost_partitions = _count("lost_partitions")
    has_data_again = _flag("has_data_again")
    """Whether a node that a loss names now runs on another volume with data, which may be an older snapshot."""
    awaits_loss_record = _flag("ap_awaits_loss_record")
    is_rolled_back = _flag("rolled_back")
    fsync_wait_seconds = _count("fsync_wait_seconds")
    """How long the fsync in flight has taken so far."""
    clock_offset_ms = _count("clock_offset_ms")
    """How far the node's clock is ahead of the cluster time."""
    copied_replicas = _count("copied_replicas")
    """The number of moving replicas that the node has copied, but does not own yet."""
    copying_seconds_left = _count("copying_seconds_left")
    flush_count = _count("engine_flushes")
    maintenance_failures = _count("engine_maintenance_failures")
    frozen_memtables = _count("engine_frozen_memtables")
    is_compacting_all = _flag("engine_compacting_all")
    table_bytes = _figure("engine_table_bytes")
    disk_id = _figure("disk_id")
    """A number that is equal for the nodes that share a file system."""
    is_rebuilding = _flag("ap_filling")
    is_learner = _flag("cp_learners")
    """Whether the node has lost its voting record or its data in a Raft group."""
    has_unrepairable_groups = _flag("cp_unrepairable_groups")
    holds_replicas_of_others = _flag("ap_fallback_partitions")
    is_repairing = _flag("ap_open_exchanges")
    groups_led = _figure("cp_leaders")
    groups_without_leader = _figure("cp_groups_without_leader")
    flush_wait_seconds = _count("engine_flush_wait_seconds")
    """How long the node has had a memtable to flush without completing a flush."""
    is_read_only = _flag("engine_read_only")

    @property
    def version(self) -> str | None:
        """The node's kvbus version, or None if it reported none."""
        return str(self.hello["version"]) if "version" in self.hello else None

    def members_with(self, condition: str) -> Sequence[str]:
        """Return the members that have a condition according to this node."""
        return cast("Sequence[str]", self.topology.get(condition, ()))

    @property
    def is_time_confirmed(self) -> bool:
        return bool(self.stats.get("clock_confirmed", 1))

    def collection_lag_seconds(self, mode: str) -> int:
        """Return how far the node is behind in removing the deleted and expired keys of a mode."""
        return self.stats.get(f"{mode}_collection_lag_seconds", 0)

    def engine_figure(self, name: str) -> int | None:
        """Return one of the engine's own statistics for display, or None if the engine lacks it."""
        return self.stats.get(f"engine_{name}")

    @property
    def collection_waits_for(self) -> list[str]:
        """The members that have yet to confirm that this node may remove its tombstones."""
        return [name.removeprefix(_AWAITED) for name in self.stats if name.startswith(_AWAITED)]

    def pending_hints(self, member: str = "") -> int | None:
        """Return the number of keys that the node has yet to send to ``member``, or by default to all members."""
        return self.stats.get(f"ap_pending_hints_for_{member}" if member else "ap_pending_hints")

    def is_rebuild_blocked_by(self, member: str) -> bool:
        return bool(self.stats.get(f"ap_rebuild_blocked_by_{member}"))

    @property
    def disk_used_bytes(self) -> int | None:
        """The size of the node's commit log and tables, or None if it reported neither."""
        sizes = [self.stats[name] for name in ("engine_log_bytes", "engine_table_bytes") if name in self.stats]
        return sum(sizes) if sizes else None

    @property
    def disk_free_bytes(self) -> int | None:
        """The free space on the node's data disk, rounded down to a MiB, or None if it reported none."""
        return self.stats["disk_free_mib"] << 20 if "disk_free_mib" in self.stats else None


class Progress(NamedTuple):
    """Rebalancing progress: the number of replicas still to move, and the total number of replicas."""

    moving: int
    replicas: int

    @classmethod
    def of(cls, topology: TopologyReply) -> Progress:
        """Extract the progress from a ``topology`` reply."""
        return cls(len(moving_replicas(topology)), sum(map(len, topology["owners"])))

    def text(self, leaving: Sequence[str], reports: Collection[NodeReport]) -> str:
        """Describe the progress, or return "" if no rebalancing is in progress.

        ``leaving`` names the nodes that are being decommissioned, and ``reports`` has each node's report.
        """
        verb = "is" if len(leaving) == 1 else "are"
        prefix = f"{', '.join(leaving)} {verb} leaving; " if leaving else ""
        if leaving and not self.moving:
            return f"{prefix}all replicas have moved, and their old copies are being removed"
        if not self.moving:
            return ""
        description = f"{prefix}{self.moving} of {self.replicas} replicas are still to move"
        if copied := sum(each.copied_replicas for each in reports):
            description += f", {copied} of them copied already"
        if seconds := max((each.copying_seconds_left for each in reports), default=0):
            description += f"; about {seconds} s left" if seconds < 120 else f"; about {round(seconds / 60)} min left"
        return description


NO_REBALANCING = Progress(0, 0)


class Survey(NamedTuple):
    """The state of a cluster as reported by its members.

    Attributes:
        contacted: The name of the node that was contacted first.
        hello: The ``hello`` reply of a member that has the newest topology.
        topology: The ``topology`` reply of the same member.
        members: Each member, with the status that most nodes report for it.
        reports: Each member's replies, by name.
        bad_dcs: The condition of each data centre whose links to the others are ``flapping`` or ``slow``.
    """

    contacted: str
    hello: Mapping[str, object]
    topology: TopologyReply
    members: Sequence[NodeView]
    reports: Mapping[str, NodeReport]
    bad_dcs: Mapping[str, str] = {}

    @property
    def facts(self) -> ClusterFacts:
        return ClusterFacts(self.hello)

    @property
    def losses(self) -> LossReport:
        return LossReport.from_reply(self.topology)

    @property
    def led_partitions(self) -> set[int]:
        """The partitions for which a member knows a Raft leader. A witness does not count, because it has no data."""
        led = set[int]()
        for topology in [report.topology for report in self.reports.values() if report.stats]:
            leaders = topology.get("leaders", ())
            nodes = topology["nodes"]
            led |= {at for at, leader in enumerate(leaders) if leader is not None and not nodes[leader].get("witness")}
        return led


def survey_cluster(connection: ClusterConnection, deadline_ms: int, *, failed_deadline_ms: int = 0) -> Survey:
    """Query all members, including those that the first node does not know about.

    ``failed_deadline_ms``, if it is given, is the deadline for the members that are known to be hung or down.
    """

    def query(node: NodeView) -> NodeReport:
        has_failed = node.is_hung or node.link == "down"
        return _query_node(
            connection.target(node), failed_deadline_ms if failed_deadline_ms and has_failed else deadline_ms
        )

    contacted = str(connection.hello["node"])
    newest = NodeReport(connection.hello, connection.topology, members=connection.members)
    reports: dict[str, NodeReport] = {}
    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        while unknown := [node for node in newest.members if node.name not in reports]:
            replies = pool.map(query, unknown)
            reports |= zip((node.name for node in unknown), replies, strict=True)
            newest = max([newest, *reports.values()], key=_authority)
    return combine_reports(contacted, newest, reports)


def combine_reports(contacted: str, newest: NodeReport, reports: Mapping[str, NodeReport]) -> Survey:
    """Return the survey in which each member has its majority status, and the conditions for which it is to blame."""
    observers = {name: report for name, report in reports.items() if report.members}
    # A new incarnation proves a crash or a restart, so one observer is enough. Other complaints concern links.
    blamed = {
        condition: {name for report in observers.values() for name in report.members_with(evidence)}
        for condition, evidence in (("flapping", "crashing"), ("restarting", "restarting"))
    }
    bad_dcs: dict[str, str] = {}
    for condition in ("slow", "flapping"):
        known = blamed.setdefault(condition, set())
        complaints = {
            name: [other for other in report.members_with(condition) if other not in known]
            for name, report in observers.items()
        }
        guilty = set(culprits(complaints))
        for dc, names in _cut_off_dcs(newest.members, complaints, guilty).items():
            bad_dcs[dc], guilty = condition, guilty - names
        known |= {name for name in guilty if not _has_one_bad_path(name, newest.members, complaints)}
    members = [
        replace(node, conditions=tuple(each for each in CONDITIONS if node.name in blamed[each]))
        for node in majority_view(newest.members, [report.members for report in reports.values()])
    ]
    return Survey(contacted, newest.hello, newest.topology, members, reports, bad_dcs)


def _has_one_bad_path(name: str, members: Sequence[NodeView], complaints: Mapping[str, Sequence[str]]) -> bool:
    """Return whether all bad links of a member lead to one other rack, while a third rack has no complaint.

    The nodes of a rack share their network. Their links therefore count as one, which identifies neither end.
    """
    rack_of = {node.name: (node.dc, node.rack) for node in members}
    peers = {*complaints.get(name, ()), *(other for other, accused in complaints.items() if name in accused)}
    bad_racks = set(map(rack_of.get, peers))
    other_racks = set(map(rack_of.get, complaints)) - {rack_of.get(name)}
    return len(bad_racks) == 1 and bad_racks < other_racks


def _cut_off_dcs(
    members: Sequence[NodeView], complaints: Mapping[str, Sequence[str]], guilty: set[str]
) -> dict[str, set[str]]:
    """Return the members of each data centre whose several nodes all seem guilty, but have good links to each other."""
    by_dc = {node.dc: {other.name for other in members if other.dc == node.dc} for node in members}
    return {
        dc: names
        for dc, names in by_dc.items()
        if len(names) > 1 and names <= guilty and all(names.isdisjoint(complaints.get(name, ())) for name in names)
    }


def _authority(report: NodeReport) -> tuple[bool, int, bool]:
    """Rank a report as a description of the cluster. A node that its peers refuse may have other keyspaces."""
    has_own_lineage = bool(report.topology) and report.topology.get("lineage") == report.hello.get("lineage")
    return has_own_lineage, report.topology.get("epoch", 0), "not_accepted" not in report.hello


def majority_view(members: Sequence[NodeView], views: Collection[Sequence[NodeView]]) -> list[NodeView]:
    """Return the members with the status that most ``views`` report, so that an isolated node is outvoted.

    In a tie, the worse status wins. If the result has no member that is up, the cluster is split by a network
    partition. In that case, a member counts as up if any view reports it as up.
    """
    opinions: dict[str, list[NodeView]] = {node.name: [] for node in members}
    for view in views:
        for node in view:
            if node.name in opinions:
                opinions[node.name].append(node)
    merged = [_median(node, opinions[node.name]) for node in members]
    if any(node.status == "up" for node in merged):
        return merged
    seen_up = {node.name for view in views for node in view if node.status == "up"}
    return [replace(node, status="up", witnesses=()) if node.name in seen_up else node for node in merged]


def _median(node: NodeView, opinions: Sequence[NodeView]) -> NodeView:
    if not opinions:
        return node
    ordered = sorted(opinions, key=lambda each: (_BADNESS.get(each.status, 0), len(each.witnesses)))
    chosen = ordered[len(ordered) // 2]
    return replace(
        node, status=chosen.status, witnesses=chosen.witnesses, is_hung=any(each.is_hung for each in opinions)
    )


def lost_links(views: Mapping[str, Sequence[NodeView]]) -> dict[str, list[str]]:
    """Map nodes to the peers that they have no link to. ``views`` is keyed by node name.

    Each lost link appears once, under the node that has lost the most links.
    """
    lost: dict[str, set[str]] = {name: set() for name in views}
    for name, view in views.items():
        for other in {node.name for node in view if node.link == "down" or node.is_hung} & views.keys():
            lost[name].add(other)
            lost[other].add(name)
    by_node: dict[str, list[str]] = {}
    while any(lost.values()):
        worst = max(lost, key=lambda name: len(lost[name]))
        by_node[worst] = sorted(lost.pop(worst))
        for other in by_node[worst]:
            lost[other].remove(worst)
    return by_node


def hint_holders(reports: Mapping[str, NodeReport], member: str) -> dict[str, int]:
    """Return the number of pending hints for ``member`` on each node that has any."""
    return {name: count for name, report in reports.items() if (count := report.pending_hints(member))}


def skewed_clocks(reports: Mapping[str, NodeReport]) -> dict[str, float]:
    """Return the offset in seconds of each clock that is far from the median of all clocks.

    The median also includes the clock of this machine.
    """
    usual = median_low([0.0, *(report.clock_ahead for report in reports.values() if report.stats)])
    return {
        name: report.clock_ahead - usual
        for name, report in reports.items()
        if report.stats and abs(report.clock_ahead - usual) * 1000 > TOLERANCE_MS
    }


def clock_offset(stats: Mapping[str, int], begin: float, end: float) -> float:
    """Return how far a node's clock lies outside the interval in which ``stats`` were fetched, in signed seconds."""
    moment = stats["wall_clock_s"]
    return max(0.0, moment - end) + min(0.0, moment - begin)


def failed_report(error: ClientError) -> NodeReport:
    """Return the report of a member whose request failed."""
    return NodeReport(error="" if error.code in _SILENT else error.message)


def _query_node(target: Target, deadline_ms: int) -> NodeReport:
    if not listens(target.address):
        return NodeReport()
    try:
        with connected_to(target) as connection:
            started_at = time()
            stats = cast("Mapping[str, int]", connection.client.stats(deadline_ms=deadline_ms))
            ahead = clock_offset(stats, started_at, time())
            return NodeReport(
                connection.hello,
                connection.topology,
                stats,
                connection.members,
                _rules(connection, deadline_ms),
                clock_ahead=ahead,
            )
    except ClientError as error:
        return failed_report(error)


def _rules(connection: ClusterConnection, deadline_ms: int) -> Sequence[Mapping[str, object]]:
    try:
        reply = connection.client.admin("faults", deadline_ms=deadline_ms)
    except Unsupported:
        return ()
    return cast("Sequence[Mapping[str, object]]", reply["rules"])
