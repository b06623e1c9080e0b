"""The operation ``await_links``, which reports the members that a node cannot reach.

Source: PROTOCOL.md, "Avoiding faulty nodes".
"""

from kvbus.core.health.peers import HealthReport, PeerHealth
from kvbus.core.request import Call, ClientOrigin, NodeRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import BadRequest
from kvbus.wire import request_fields

_MAX_VERSION = (1 << 53) - 1


class LinkReports:
    """Holds one request for each connection until the node's links differ from those that the client knows."""

    def __init__(self, topology: Topology, links: PeerHealth) -> None:
        self._topology, self._links = topology, links
        self._waiters: dict[bytes, Call] = {}
        # The fields of a ``HealthReport``, and the number of former members.
        self._state: tuple[int, ...] = (0, 0, 0, 0, 0)
        self._changes = 0

    def wait(self, request: NodeRequest, tick: Tick, out: Effects) -> None:
        call = request.call
        if not isinstance(call.origin, ClientOrigin):
            raise BadRequest("await_links cannot be relayed")
        known_version = request_fields.uint(request.fields, "version", 0, _MAX_VERSION) or 0
        if (earlier := self._waiters.pop(call.origin.routing_id, None)) is not None:
            out.fail(earlier, BadRequest("a later await_links has replaced this one; send one for each connection"))
        self._report_changes(out)
        if known_version == self._version():
            self._waiters[call.origin.routing_id] = call
        else:
            self._reply(call, out)

    def step(self, tick: Tick, out: Effects) -> None:
        """Forget the clients that have disconnected, and reply to the others if the links have changed."""
        for client in tick.disconnected:
            self._waiters.pop(client, None)
        self._report_changes(out)

    def _report_changes(self, out: Effects) -> None:
        members = self._topology.member_mask
        removals = len(self._topology.members) - members.bit_count()
        state = (*self._links.report(members), removals)
        if state != self._state:
            self._state = state
            self._changes += 1
            while self._waiters:
                self._reply(self._waiters.popitem()[1], out)

    def _version(self) -> int:
        return self._changes if any(self._state) else 0

    def _reply(self, call: Call, out: Effects) -> None:
        *masks, removals = self._state
        lists = dict(zip(HealthReport._fields, map(self._topology.names, masks), strict=True))
        call.fields = {"version": self._version(), "removals": removals, **lists}
        out.reply(call)
