"""The detection of nodes that are connected but cannot serve. Source: PROTOCOL.md, "Avoiding faulty nodes".

- A node is *suspected* if it has not responded to this client, or if another node reports it as hung. Any reply ends
  the suspicion. The client probes a suspected node with pings, and never with the caller's requests.
- A node is *isolated* if it is unreachable for another node that has lost fewer links than it has. A slow link
  counts as lost if both its ends are in the client's local data centres. A force-removed node is no longer listed
  as unreachable, but it stays isolated because it knows of fewer removals.
- A local node is *blamed* if the local nodes' reports of probation point to it. The client then avoids the node even
  if its own connection has not failed. No report names a force-removed node, so a node that knows of fewer removals
  than another is blamed too.
- A node *misses writes* if another node has lost its link to it. It learns of that node's writes only through repair.
  The report of a blamed node counts only if the other end confirms it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf

from kvbus.client.machine.node_selection import LinkReport, NodeLinks, Reason
from kvbus.client.replies import Fields
from kvbus.core.operations import AWAIT_LINKS
from kvbus.core.probation import culprits
from kvbus.wire.cbor import dumps

PROBE_ID, AWAIT_LINKS_ID = b"probe", b"links"
SUSPECT_SECONDS = 1.0
"""A node is suspected if it has a request in flight and has sent nothing for this long."""
_PROBE_BODY = dumps({"id": PROBE_ID, "op": "ping"})
_CONFIRMATION_SECONDS = 0.25
_REPEAT_SECONDS = 5.0
"""The interval of probes. It can be long, because a node that recovers replies to the requests that it has received."""


class NodeHealth:
    """Maintains the reasons that this module defines in the nodes' records.

    Args:
        names: A function that returns the name of the verified node at each address.
        is_direct: Whether the caller has chosen the nodes, in which case the client stays on an isolated node.

    Attributes:
        isolated: The isolated nodes.
        due_at: :meth:`due_requests` returns nothing before this time.
        is_due: Whether a request should be sent even if the client is idle.
        confirming: The nodes whose reports may be outdated. See :meth:`confirm_report`.
    """

    def __init__(self, links: NodeLinks, names: Callable[[], Mapping[str, str]], *, is_direct: bool) -> None:
        self._links, self._names, self._is_direct = links, names, is_direct
        self.isolated: list[str] = []
        self.due_at, self.is_due = inf, False
        self.confirming: list[str] = []
        self._confirmed_by = 0.0

    def subscribe(self, address: str, report: LinkReport, now: float) -> None:
        """Record a node's report, and ask the node to report the next change of its links."""
        node = self._links.nodes[address]
        node.report, node.await_at, self.due_at, self.is_due = report, now, now, True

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

    def on_report(self, address: str, reply: Fields, now: float) -> None:
        """Process a reply to ``await_links``."""
        nodes = self._links.nodes
        match reply:
            case {"version": int(), "removals": int(), "unreachable": list(), "hung": list(), "slow": list()} if (
                isinstance(reply.get("probation", []), list)
            ):
                report = LinkReport._make(reply.get(name, ()) for name in LinkReport._fields)
                self.subscribe(address, report, now)
                for other, name in self._names().items():
                    if other in nodes and self._accuses(report, other, name):
                        if name not in report.hung and nodes[other].probe_at == inf:
                            # The node may be healthy and idle, so its silence counts from now.
                            nodes[other].heard_at = now
                        self.suspect(other, now)
            case _:
                # The node is overloaded, for example. Its last report would become outdated.
                nodes[address].report, nodes[address].await_at = None, now + _REPEAT_SECONDS
                self.due_at = min(self.due_at, now + _REPEAT_SECONDS)
        self.update()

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

    def is_reported_as_hung(self, address: str) -> bool:
        """Return whether another node reports that ``address`` hangs."""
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
            if node.await_at <= now:
                node.await_at, version = inf, node.report.version if node.report else 0
                requests.append((address, dumps({"id": AWAIT_LINKS_ID, "op": AWAIT_LINKS, "version": version})))
                if address in self.confirming:
                    requests.append((address, _PROBE_BODY))
            self.due_at = min(self.due_at, node.probe_at, node.await_at)
        return requests

    def update(self) -> None:
        """Derive the reasons from the suspicions and the reports."""
        links, names = self._links, self._names()
        local = {name for address, name in names.items() if address in (links.local or names)}
        suspects = [address for address, node in links.nodes.items() if node.probe_at < inf]
        # Any other suspect may only be working on a slow request, so it is a better choice than an isolated node.
        hung = [each for each in suspects if links.nodes[each].has_timed_out or self.is_reported_as_hung(each)]
        reports = {address: node.report for address, node in links.nodes.items() if node.report and address not in hung}
        lost = {
            address: [*each.unreachable, *(name for name in each.slow if {name, names.get(address)} <= local)]
            for address, each in reports.items()
        }
        self.isolated = [
            address
            for address, own in lost.items()
            if not self._is_direct
            and len(own) > 1
            and any(
                names.get(address) in theirs or reports[other].removals > reports[address].removals
                for other, theirs in lost.items()
                if len(theirs) < len(own)
            )
        ]
        complaints = {
            names[each]: [name for name in reports[each].probation if name in local]
            for each in reports
            if names.get(each) in local
        }
        removals = max((each.removals for each in reports.values()), default=0)
        outdated = [names.get(address) for address, each in reports.items() if each.removals < removals]
        guilty = () if self._is_direct else [*culprits(complaints), *outdated]
        blamed = [address for address, name in names.items() if name in guilty]
        cuts = {(names.get(address), name) for address, own in lost.items() for name in own}
        unreached = {name for source, name in cuts if source not in guilty or (name, source) in cuts}
        links.avoid_exactly(blamed, Reason.BLAMED)
        links.avoid_exactly([address for address, name in names.items() if name in unreached], Reason.MISSES_WRITES)
        links.avoid_exactly(suspects, Reason.SUSPECTED)
        links.avoid_exactly(self.isolated, Reason.ISOLATED)
        links.avoid_exactly(hung, Reason.HUNG)
