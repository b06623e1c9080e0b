"""A survey of the cluster, which combines every member's statistics and its view of the other members."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median_low
from time import time
from typing import NamedTuple, cast

from kvbus.cli.connection import ClusterConnection, NodeView, Target, connected_to, listens
from kvbus.errors import ClientError, Unsupported

_MAX_THREADS = 16
_SILENT = ("timeout", "unreachable")
_MAX_SKEW_SECONDS = 2.0
_BADNESS = {"suspect": 1, "down": 2}


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One member's replies. All fields are empty if it did not respond, except that ``error`` may give the reason."""

    hello: Mapping[str, object] = field(default_factory=dict[str, object])
    topology: Mapping[str, object] = field(default_factory=dict[str, object])
    stats: Mapping[str, int] = field(default_factory=dict[str, int])
    members: Sequence[NodeView] = ()
    """This node's view of the members."""
    rules: Sequence[Mapping[str, object]] = ()
    """The fault injection rules that are active on this node."""
    error: str = ""
    clock_ahead: float = 0.0
    """How many seconds, at least, the node's clock is ahead of this machine's. It is negative if the node is behind."""

    @property
    def version(self) -> str | None:
        """The node's kvbus version, or None if it reported none."""
        return str(self.hello["version"]) if "version" in self.hello else None

    @property
    def disk_used_bytes(self) -> int | None:
        """The size of the node's commit log and tables, or None if it reported neither."""
        sizes = [self.stats[name] for name in ("engine_log_bytes", "engine_table_bytes") if name in self.stats]
        return sum(sizes) if sizes else None

    @property
    def disk_free_bytes(self) -> int | None:
        """The free space on the node's data disk, rounded down to a MiB, or None if it reported none."""
        return self.stats["disk_free_mib"] << 20 if "disk_free_mib" in self.stats else None


class Survey(NamedTuple):
    """The state of a cluster as reported by its members.

    Attributes:
        asked: The name of the node that was contacted first.
        hello: The ``hello`` reply of a member that has the newest topology.
        topology: The ``topology`` reply of the same member.
        members: Each member, with the status that most nodes report for it.
        reports: Each member's replies, by name.
    """

    asked: str
    hello: Mapping[str, object]
    topology: Mapping[str, object]
    members: Sequence[NodeView]
    reports: Mapping[str, NodeReport]


def survey(link: ClusterConnection, deadline_ms: int) -> Survey:
    """Query all members, including those that the first node does not know about."""
    from concurrent.futures import ThreadPoolExecutor

    asked = str(link.hello["node"])
    newest = NodeReport(link.hello, link.topology, members=link.members)
    accounts: dict[str, NodeReport] = {}
    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        while unknown := [node for node in newest.members if node.name not in accounts]:
            replies = pool.map(partial(_query_node, deadline_ms=deadline_ms), map(link.target, unknown))
            accounts |= zip((node.name for node in unknown), replies, strict=True)
            newest = max(
                [newest, *accounts.values()], key=lambda account: cast("int", account.topology.get("epoch", 0))
            )
    members = majority_view(newest.members, [account.members for account in accounts.values() if account.members])
    return Survey(asked, newest.hello, newest.topology, members, accounts)


def majority_view(members: Sequence[NodeView], views: Collection[Sequence[NodeView]]) -> list[NodeView]:
    """Return the members with the status that most ``views`` report, so that an isolated node is outvoted.

    In a tie, the worse status wins. If the result has no member that is up, the cluster is split by a network
    partition. In that case, a member counts as up if any view reports it as up.
    """
    said: dict[str, list[NodeView]] = {node.name: [] for node in members}
    for view in views:
        for node in view:
            if node.name in said:
                said[node.name].append(node)
    found = [_median(node, said[node.name]) for node in members]
    if any(node.status == "up" for node in found):
        return found
    heard = {node.name for view in views for node in view if node.status == "up"}
    return [replace(node, status="up", witnesses=()) if node.name in heard else node for node in found]


def _median(node: NodeView, said: Sequence[NodeView]) -> NodeView:
    if not said:
        return node
    ordered = sorted(said, key=lambda each: (_BADNESS.get(each.status, 0), len(each.witnesses)))
    chosen = ordered[len(ordered) // 2]
    return replace(node, status=chosen.status, witnesses=chosen.witnesses)


def lost_links(views: Mapping[str, Sequence[NodeView]]) -> dict[str, list[str]]:
    """Map nodes to the peers that they have no link to. ``views`` is keyed by node name.

    Each lost link appears once, under the node that has lost the most links.
    """
    lost: dict[str, set[str]] = {name: set() for name in views}
    for name, view in views.items():
        for other in {node.name for node in view if node.link == "down"} & views.keys():
            lost[name].add(other)
            lost[other].add(name)
    found: dict[str, list[str]] = {}
    while any(lost.values()):
        most = max(lost, key=lambda name: len(lost[name]))
        found[most] = sorted(lost.pop(most))
        for other in found[most]:
            lost[other].remove(most)
    return found


def skewed_clocks(accounts: Mapping[str, NodeReport]) -> dict[str, float]:
    """Return the offset in seconds of each clock that is far from the median of all clocks.

    The median also includes the clock of this machine.
    """
    usual = median_low([0.0, *(account.clock_ahead for account in accounts.values() if account.stats)])
    return {
        name: account.clock_ahead - usual
        for name, account in accounts.items()
        if account.stats and abs(account.clock_ahead - usual) > _MAX_SKEW_SECONDS
    }


def clock_offset(stats: Mapping[str, int], begin: float, end: float) -> float:
    """Return how far a node's clock lies outside the interval in which ``stats`` were fetched, in signed seconds."""
    moment = stats.get("wall_clock_s", begin)
    return max(0.0, moment - end) + min(0.0, moment - begin)


def failed_report(error: ClientError) -> NodeReport:
    """Return the report of a member whose request failed."""
    return NodeReport(error="" if error.code in _SILENT else error.message)


def _query_node(target: Target, deadline_ms: int) -> NodeReport:
    if not listens(target.address):
        return NodeReport()
    try:
        with connected_to(target) as link:
            begun = time()
            stats = cast("Mapping[str, int]", link.client.stats(deadline_ms=deadline_ms))
            ahead = clock_offset(stats, begun, time())
            return NodeReport(
                link.hello, link.topology, stats, link.members, _rules(link, deadline_ms), clock_ahead=ahead
            )
    except ClientError as error:
        return failed_report(error)


def _rules(link: ClusterConnection, deadline_ms: int) -> Sequence[Mapping[str, object]]:
    try:
        found = link.client.admin("faults", deadline_ms=deadline_ms)
    except Unsupported:
        return ()
    return cast("Sequence[Mapping[str, object]]", found["rules"])
