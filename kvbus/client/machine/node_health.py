"""The detection of nodes that are connected but cannot serve. Source: PROTOCOL.md, "Avoiding faulty nodes".

- A node is *suspected* if it has not responded to this client, or if another node reports it as hung. Any reply ends
  the suspicion. The client probes a suspected node with pings, and never with the caller's requests.
- A node is *isolated* if it is unreachable for another node that has lost fewer links than it has. A slow link
  counts as lost if both its ends are in the client's local data centres. A force-removed node is no longer listed
  as unreachable, but it stays isolated because it knows of fewer removals.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from kvbus.client.machine.node_selection import NodeLinks
from kvbus.client.replies import Fields
from kvbus.core.operations import AWAIT_LINKS
from kvbus.wire.cbor import dumps

PROBE_ID, AWAIT_LINKS_ID = b"probe", b"links"
SUSPECT_SECONDS = 1.0
"""A node is suspected if it has a request in flight and has sent nothing for this long."""
_PROBE_BODY = dumps({"id": PROBE_ID, "op": "ping"})
_REPEAT_SECONDS = 5.0
"""The interval of probes. It can be long, because a node that recovers replies to the requests that it has received."""


class _Report(NamedTuple):
    """A node's reply to ``await_links``. The lists hold the names of members."""

    version: int
    removals: int
    unreachable: list[str]
    hung: list[str]
    slow: list[str]


class NodeHealth:
    """Maintains ``NodeLinks.faulty``.

    Args:
        names: A function that returns the name of the verified node at each address.
        is_direct: Whether the caller has chosen the nodes, in which case the client stays on an isolated node.

    Attributes:
        heard_at: The time of each node's latest reply.
        suspects: The time of each suspected node's next probe.
        isolated: The isolated nodes.
        missing_writes: The names of the nodes that a working node cannot reach, and that thus miss its writes.
        due_at: :meth:`due_requests` returns nothing before this time.
        is_due: Whether a request should be sent even if the client is idle.
    """

    def __init__(self, links: NodeLinks, names: Callable[[], Mapping[str, str]], *, is_direct: bool) -> None:
        self._links, self._names, self._is_direct = links, names, is_direct
        self.heard_at: dict[str, float] = {}
        self.suspects: dict[str, float] = {}
        self.isolated: list[str] = []
        self.missing_writes: list[str] = []
        self.due_at, self.is_due = inf, False
        # The suspected nodes that have let a request time out.
        self._timed_out: dict[str, None] = {}
        self._reports: dict[str, _Report] = {}
        # The time of the next ``await_links`` for each node that has none in flight.
        self._await_at: dict[str, float] = {}

    def subscribe(self, address: str, now: float) -> None:
        """Ask a node to report the next change of its links."""
        self._reports.setdefault(address, _Report(0, 0, [], [], []))
        self._await_at[address] = self.due_at = now
        self.is_due = True

    def suspect(self, address: str, probe_at: float) -> None:
        """Prefer other nodes to ``address`` until it replies."""
        if address not in self.suspects and self._links.is_up(address):
            self.suspects[address], self.due_at = probe_at, min(self.due_at, probe_at)
            self._update()

    def record_timeout(self, address: str, probe_at: float) -> None:
        """Suspect a node that has not replied within a request's deadline."""
        self.suspect(address, probe_at)
        if address in self.suspects and address not in self._timed_out:
            self._timed_out[address] = None
            self._update()

    def clear_suspicion(self, address: str) -> None:
        """Record that a suspected node has replied."""
        del self.suspects[address]
        self._timed_out.pop(address, None)
        self._update()

    def lost(self, address: str) -> None:
        """Forget a connection."""
        for by_address in (self.heard_at, self.suspects, self._timed_out, self._reports, self._await_at):
            by_address.pop(address, None)
        self._update()

    def on_report(self, address: str, reply: Fields, now: float) -> None:
        """Process a reply to ``await_links``."""
        if not self._links.is_up(address):
            return
        match reply:
            case {"version": int(), "removals": int(), "unreachable": list(), "hung": list(), "slow": list()}:
                report = _Report._make(reply[name] for name in _Report._fields)
                self._reports[address] = report
                self.subscribe(address, now)
                for other, name in self._names().items():
                    if self._accuses(report, other, name):
                        if name not in report.hung and other not in self.suspects:
                            # The node may be healthy and idle, so its silence counts from now.
                            self.heard_at[other] = now
                        self.suspect(other, now)
            case _:
                # The node is overloaded, for example. Its last report would become outdated.
                self._reports.pop(address, None)
                self._await_at[address] = now + _REPEAT_SECONDS
                self.due_at = min(self.due_at, now + _REPEAT_SECONDS)
        self._update()

    def is_reported_as_hung(self, address: str) -> bool:
        """Return whether another node reports that ``address`` hangs."""
        name = self._names().get(address)
        return any(self._accuses(report, address, name) for report in self._reports.values())

    def _accuses(self, report: _Report, address: str, name: str | None) -> bool:
        # No member reports on a node that has been removed, so such a node counts as hung if it is silent.
        is_outdated = self._reports.get(address, report).removals < report.removals
        # A member that has restarted cannot connect to a hung node, and reports it only as unreachable.
        return name in report.hung or is_outdated or report.unreachable == [name]

    def due_requests(self, now: float) -> list[tuple[str, bytes]]:
        """Return the probes and subscriptions to send now, each with its address."""
        requests = [(address, _PROBE_BODY) for address, probe_at in self.suspects.items() if probe_at <= now]
        for address, _ in requests:
            self.suspects[address] = now + _REPEAT_SECONDS
        for address in [address for address, await_at in self._await_at.items() if await_at <= now]:
            del self._await_at[address]
            version = self._reports[address].version if address in self._reports else 0
            requests.append((address, dumps({"id": AWAIT_LINKS_ID, "op": AWAIT_LINKS, "version": version})))
        self.due_at, self.is_due = min((*self.suspects.values(), *self._await_at.values()), default=inf), False
        return [request for request in requests if self._links.is_up(request[0])]

    def _update(self) -> None:
        names = self._names()
        local = {name for address, name in names.items() if address in (self._links.local or names)}
        # Any other suspect may only be working on a slow request, so it is a better choice than an isolated node.
        hung = [each for each in self.suspects if each in self._timed_out or self.is_reported_as_hung(each)]
        lost = {
            address: each.unreachable + [name for name in each.slow if {name, names.get(address)} <= local]
            for address, each in self._reports.items()
            if address not in hung
        }
        self.isolated = [
            address
            for address, own in lost.items()
            if not self._is_direct
            and len(own) > 1
            and any(
                names.get(address) in theirs or self._reports[other].removals > self._reports[address].removals
                for other, theirs in lost.items()
                if len(theirs) < len(own)
            )
        ]
        working = [own for address, own in lost.items() if address not in self.isolated and 2 * len(own) <= len(names)]
        unreached = {name for own in working for name in own}
        self.missing_writes = [name for address, name in names.items() if name in unreached or address in self.isolated]
        has_others = any(address not in self.suspects and address not in self.isolated for address in names)
        self._links.set_faulty((*self.isolated, *(self.suspects if has_others else hung)))
