"""The detection of nodes that are connected but cannot serve. Source: PROTOCOL.md, "Avoiding faulty nodes".

- A node is *suspected* if it has not responded to this client, or if another node reports it as hung. Any reply ends
  the suspicion. The client probes a suspected node with pings, and never with the caller's requests. If a blamed or
  outdated node reports several nodes as hung, that report alone makes none of them suspected.
- A node is *isolated* if it is unreachable for another node that has lost fewer links than it has. A slow link
  counts as lost if both its ends are in the client's local data centres. A force-removed node is no longer listed
  as unreachable, but it stays isolated because it knows of fewer removals.
- A local node is *blamed* if the local nodes' reports of probation point to it. The client then avoids the node even
  if its own connection has not failed.
- A local node is *slow* if the local nodes' reports of slowness point to it. Any node is also slow if the client's
  pings to it have lagged for a second. The client pings all nodes while a request is late or a node lags. While it
  sends requests, it also pings the quiet nodes that it might choose next.
- A node is *outdated* if it knows of fewer removals than another. No report names a force-removed node.
- A node *misses writes* if another node has lost its link to it. It learns of that node's writes only through repair.
  If the other node is blamed, is outdated or has lost most of its links, both ends must report the loss.
"""

from collections.abc import Callable, Collection, Mapping
from math import inf

from kvbus.client.machine.link_reports import LinkReports
from kvbus.client.machine.node_selection import LinkReport, LinkState, NodeLinks, Reason
from kvbus.client.replies import Fields
from kvbus.core.health.round_trips import RoundTrips
from kvbus.core.operations import AWAIT_LINKS
from kvbus.wire.cbor import dumps

PROBE_ID, AWAIT_LINKS_ID, LAG_ID = b"probe", b"links", b"lag"
SUSPECT_SECONDS = 1.0
"""A node is suspected if it has a request in flight and has sent nothing for this long."""
_PROBE_BODY = dumps({"id": PROBE_ID, "op": "ping"})
_LAG_BODY = dumps({"id": LAG_ID, "op": "ping"})
_PINGS_PER_SECOND = 4
"""The average rate of the pings that measure round trips, which does not grow with the cluster."""
_QUIET_SECONDS = 2.0
"""A node is quiet if it has sent nothing for this long, or if its latest reply says nothing about its link's speed."""
_VERDICT_SECONDS = 3.0
"""A client without requests follows a late ping for at most this long, which suffices to find the link slow."""
_CONFIRMATION_SECONDS = 0.25
_ROUND_TRIPS_TO_REPORT = 8
"""A new client needs this many round trips to learn of a node, connect to it and get its report."""
_REPEAT_SECONDS = 5.0
"""The interval of probes. It can be long, because a node that recovers replies to the requests that it has received."""


class NodeHealth:
    """Maintains the reasons that this module defines in the nodes' records.

    Args:
        names: A function that returns the name of the verified node at each address.
        is_direct: Whether the caller has chosen the nodes, in which case the client stays on an isolated node.

    Attributes:
        dcs: The data centre of each address.
        round_trips: The time that the nodes have taken to reply to a hello or a ping.
        is_measuring: Whether :meth:`measure_lags` has work even if no request is late.
        awaits_verdict: Whether :meth:`measure_lags` must be called even if the client has no requests.
        quiet_at: The time of the next :meth:`ping_quiet_nodes`.
        isolated: The isolated nodes.
        due_at: :meth:`due_requests` returns nothing before this time.
        is_due: Whether a request should be sent even if the client is idle.
        confirming: The nodes whose reports may be outdated. See :meth:`confirm_report`.
    """

    def __init__(self, links: NodeLinks, names: Callable[[], Mapping[str, str]], *, is_direct: bool) -> None:
        self._links, self._names, self._is_direct = links, names, is_direct
        self.dcs: Mapping[str, str] = {}
        self.round_trips = RoundTrips[str](self._dc_of)
        self.is_measuring = self.awaits_verdict = self._are_pings_due = False
        self._ping_at, self.quiet_at = -inf, inf
        # The nodes that are to blame for the links that are lost at present.
        self._failing: list[str] = []
        self.isolated: list[str] = []
        self.due_at, self.is_due = inf, False
        self.confirming: list[str] = []
        self._confirmed_by, self._reported_by = 0.0, inf

    def _dc_of(self, address: str) -> str | None:
        return self.dcs.get(address)

    def subscribe(self, address: str, report: LinkReport, now: float) -> None:
        """Record a node's report, and ask the node to report the next change of its links."""
        node = self._links.nodes[address]
        node.report, node.await_at, self.due_at, self.is_due = report, now, now, True
        if self.quiet_at == inf and not self._is_direct:
            self.quiet_at = now + _QUIET_SECONDS

    def suspect(self, address: str, probe_at: float, *, has_timed_out: bool = False) -> None:
        """Prefer other nodes to ``address`` until it replies."""
        if self._links.is_up(address) and ((node := self._links.nodes[address]).probe_at == inf or has_timed_out):
            node.probe_at, self.due_at = min(node.probe_at, probe_at), min(self.due_at, probe_at)
            node.has_timed_out = has_timed_out
            self.update()

    def clear_suspicion(self, address: str, now: float) -> None:
        """Record that a suspected node has replied."""
        self._links.record_recovery(address, now)
        node = self._links.nodes[address]
        node.probe_at, node.has_timed_out = inf, False
        self.update()

    def ping_quiet_nodes(self, now: float) -> list[tuple[str, bytes]]:
        """Return the pings that find a slow link before a request has to use it, each with its address."""
        links = self._links
        choices = {
            address: node
            for address, node in links.nodes.items()
            if node.pinged_at == inf and address in (links.local or links.nodes) and links.is_usable(address, now)
        }
        quiet = [
            address
            for address, node in choices.items()
            if now >= node.heard_at + _QUIET_SECONDS or node.heard_at == node.notified_at
        ]
        if len(quiet) == len(choices):
            # The client has been idle. One that sends requests so rarely would pay a round of pings for each of them.
            self.quiet_at = now + _QUIET_SECONDS / 2
            return []
        for address in quiet:
            choices.pop(address).pinged_at = now
            self.is_measuring = self.awaits_verdict = True
        heard_at = min(node.heard_at for node in choices.values())
        self.quiet_at = max(heard_at + _QUIET_SECONDS, now + len(quiet) / _PINGS_PER_SECOND)
        return [(address, _LAG_BODY) for address in quiet]

    def measure_lags(self, now: float, *, has_late_request: bool) -> None:
        """Note the nodes whose pings lag, and request the next pings. Call this only after reading all replies.

        A reply that waits for an idle client arrives late too, so only an unanswered ping counts against a node.
        """
        nodes = self._links.nodes
        for address, node in nodes.items():
            if self.round_trips.lags(address, now - node.pinged_at):
                node.lags_since = min(node.lags_since, now)
                if not node.is_slow and now >= node.lags_since + SUSPECT_SECONDS:
                    node.is_slow, node.probation.failed_at = True, now
                    self.update()
        has_lagging_node = any(node.lags_since < inf for node in nodes.values())
        self.is_measuring = has_lagging_node or any(node.pinged_at < inf for node in nodes.values())
        doubted_since = [min(node.lags_since, node.pinged_at) for node in nodes.values() if not node.is_slow]
        self.awaits_verdict = any(now - _VERDICT_SECONDS < each < inf for each in doubted_since)
        if now >= self._ping_at and (has_late_request or has_lagging_node):
            self._ping_at = now + len(nodes) / _PINGS_PER_SECOND
            self.due_at, self.is_due, self._are_pings_due = now, True, True
        if self._are_pings_due:
            self.is_measuring = self.awaits_verdict = True

    def on_lag_reply(self, address: str, now: float) -> None:
        node = self._links.nodes[address]
        if node.pinged_at < inf:
            self.round_trips.record(address, now - node.pinged_at)
            node.pinged_at = inf
            if node.lags_since < inf and not self.round_trips.lags(address):
                node.lags_since, node.is_slow = inf, False
                self.update()

    def on_probe_reply(self, address: str, now: float) -> None:
        """Process the reply to a probe, which follows any newer report of that node."""
        self.confirming = [each for each in self.confirming if each != address]
        if node := self._links.nodes.get(address):
            node.notified_at = now

    def on_report(self, address: str, reply: Fields, now: float) -> None:
        nodes = self._links.nodes
        nodes[address].notified_at = now
        match reply:
            case {"version": int(), "removals": int(), "unreachable": list(), "hung": list(), "slow": list()} if (
                isinstance(reply.get("probation", []), list)
            ):
                report = LinkReport._make(reply.get(name, ()) for name in LinkReport._fields)
                self.subscribe(address, report, now)
                if not self._is_doubtful(address, report):
                    self._suspect_accused(report, now)
            case _:
                # The node is overloaded, for example. Its last report would become outdated.
                nodes[address].report, nodes[address].await_at = None, now + _REPEAT_SECONDS
                self.due_at = min(self.due_at, now + _REPEAT_SECONDS)
        self.update()
        for other, name in self._names().items():
            if name in self._failing and other in nodes:
                nodes[other].probation.failed_at = now

    def _is_doubtful(self, address: str, report: LinkReport) -> bool:
        """Return whether a node reports several peers as hung, but is itself to blame or may have been removed.

        Suspecting those peers could make that node the best choice until they have replied to their probes.
        """
        if len(report.hung) <= 1:
            return False
        self.update()
        return inf in map(self._links.nodes[address].avoided.get, (Reason.BLAMED, Reason.OUTDATED))

    def _suspect_accused(self, report: LinkReport, now: float) -> None:
        nodes = self._links.nodes
        for address, name in self._names().items():
            if address in nodes and self._accuses(report, address, name):
                self.suspect(address, now)

    def confirm_report(self, address: str, now: float) -> None:
        """Make new operations wait briefly for a node's current report, because the client has been idle.

        A node sends one report for each ``await_links``, so an idle client reads only the first change that it has
        missed. The node replies in order, so a newer report precedes the reply to a probe.
        """
        self._confirmed_by = now + _CONFIRMATION_SECONDS
        self.confirming.append(address)

    def holds(self, now: float) -> bool:
        """Return whether new operations must still wait for a report."""
        is_due = now >= self._confirmed_by
        self.confirming = [each for each in self.confirming if not is_due and self._links.is_usable(each, now)]
        return bool(self.confirming)

    def has_reports(self) -> bool:
        """Return whether two nodes have reported that all is well, or else every node that can be reached has reported.

        The client does not wait for unconnected nodes that a majority has unanimously reported as unreachable or hung.
        A node without a complaint leaves ``await_links`` unanswered, so its reply to a probe counts as its report.
        """
        nodes = self._links.nodes.values()
        reports = [node.report for node in nodes if node.notified_at > -inf]
        is_well = all(each and not (each.unreachable or each.slow or each.probation) for each in reports)
        missing = [node for node in nodes if node.notified_at == -inf]
        if len(reports) > len(missing) and not any(node.state is LinkState.UP for node in missing):
            first, *others = [(*each.unreachable, *each.hung) if each else () for each in reports]
            if len(set(map(str, first)).intersection(*(map(str, each) for each in others))) >= len(missing):
                return True
        return (is_well and len(reports) > 1) or all(node.state is LinkState.DOWN or node.failure for node in missing)

    def awaits_reports(self, now: float) -> bool:
        """Return whether a new client still waits for :meth:`has_reports`. Call this first when a node is up."""
        if self._reported_by == inf:
            seconds = min(map(self.round_trips.latest, filter(self._links.is_up, self._links.nodes)))
            self._reported_by = now + _CONFIRMATION_SECONDS + _ROUND_TRIPS_TO_REPORT * seconds
        return now < self._reported_by

    def is_reported_as_hung(self, address: str) -> bool:
        name = self._names().get(address)
        return any(self._accuses(node.report, address, name) for node in self._links.nodes.values() if node.report)

    def _accuses(self, report: LinkReport, address: str, name: str | None) -> bool:
        # No member reports on a node that has been removed, so such a node counts as hung if it is silent.
        is_outdated = (self._links.nodes[address].report or report).removals < report.removals
        # A member that has restarted cannot connect to a hung node, and reports it only as unreachable.
        return name in report.hung or is_outdated or report.unreachable == [name]

    def due_requests(self, now: float) -> list[tuple[str, bytes]]:
        """Return the probes and subscriptions to send now, each with its address."""
        requests: list[tuple[str, bytes]] = []
        self.due_at, self.is_due = inf, False
        for address, node in self._links.nodes.items():
            if node.probe_at <= now:
                node.probe_at = now + _REPEAT_SECONDS
                requests.append((address, _PROBE_BODY))
            if self._are_pings_due and node.pinged_at == inf and self._links.is_up(address):
                node.pinged_at = now
                requests.append((address, _LAG_BODY))
            if node.await_at <= now:
                node.await_at, version = inf, node.report.version if node.report else 0
                requests.append((address, dumps({"id": AWAIT_LINKS_ID, "op": AWAIT_LINKS, "version": version})))
                if address in self.confirming or self._links.is_new:
                    requests.append((address, _PROBE_BODY))
            self.due_at = min(self.due_at, node.probe_at, node.await_at)
        self._are_pings_due = False
        return requests

    def update(self) -> None:
        """Derive the reasons from the suspicions and the reports."""
        links, names = self._links, self._names()
        suspects = [address for address, node in links.nodes.items() if node.probe_at < inf]
        # Any other suspect may only be working on a slow request, so it is a better choice than an isolated node.
        hung = [each for each in suspects if links.nodes[each].has_timed_out or self.is_reported_as_hung(each)]
        latest = {address: node.report for address, node in links.nodes.items() if node.report and address not in hung}
        reports = LinkReports(latest, names, links.local)
        blamed: list[str] = []
        slow: list[str] = []
        outdated: list[str | None] = []
        if not self._is_direct:
            self.isolated, self._failing = reports.isolated_addresses(), reports.failing()
            blamed, slow, outdated = reports.blamed(), reports.slow(), reports.outdated()
        lagging = [address for address, node in links.nodes.items() if node.is_slow]

        def addresses(chosen: Collection[str | None]) -> list[str]:
            return [address for address, name in names.items() if name in chosen]

        links.avoid_exactly(addresses(blamed), Reason.BLAMED)
        links.avoid_exactly(addresses(reports.missing_writes([*blamed, *outdated])), Reason.MISSES_WRITES)
        links.avoid_exactly([*addresses(slow), *lagging], Reason.SLOW)
        links.avoid_exactly(addresses(outdated), Reason.OUTDATED)
        links.avoid_exactly(suspects, Reason.SUSPECTED)
        links.avoid_exactly(self.isolated, Reason.ISOLATED)
        links.avoid_exactly(hung, Reason.HUNG)
