"""Cluster discovery. The client requests the topology at first use and whenever it may have changed."""

from collections.abc import Callable, Mapping

from kvbus.client.api.operation import Operation, OwnRequest
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.machine.routing import RoutingTable
from kvbus.client.replies import Fields, MalformedReply, Outcome
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.lineage import TopologyVersion, supersedes
from kvbus.errors import Unauthorized, UnknownOp

_PARAMS = RequestParams(DEFAULT_KEYSPACE, 2000, NO_OPTIONS)
_PAUSE_SECONDS = 1.0
_REFRESH_SECONDS = 30.0
"""The topology is also refreshed periodically, because members can join and leave without causing any error."""


class TopologyDiscovery:
    """Requests the topology and keeps the newest routing table.

    At most one request is in flight, and requests are at least one second apart. ``lineage`` returns the
    lineage that the client follows, or None if it is unknown.

    Attributes:
        table: The newest routing table, or None before the first reply.
        fresh: A new routing table that the state machine has not applied yet.
        due_at: No request is due before this time.
    """

    def __init__(self, lineage: Callable[[], str | None]) -> None:
        self._lineage = lineage
        self._version = TopologyVersion("", 0)
        self.table: RoutingTable | None = None
        self.fresh: RoutingTable | None = None
        self._is_in_flight = False
        self._needs_refresh = True
        self._not_before = self.due_at = 0.0

    def request_refresh(self) -> None:
        """Schedule a refresh, which is sent once the minimum interval since the last request has passed."""
        self._needs_refresh, self.due_at = True, self._not_before

    def due_requests(self, now: float) -> list[Operation]:
        """Return the topology request if one is due. Call this method only when a node is reachable."""
        is_old = self.table is not None and now >= self._not_before + _REFRESH_SECONDS
        if not (self._needs_refresh or is_old) or self._is_in_flight or now < self._not_before:
            return []
        self._is_in_flight, self._needs_refresh, self._not_before = True, False, now + _PAUSE_SECONDS
        self.due_at = self._not_before + _REFRESH_SECONDS
        return [OwnRequest("topology", _PARAMS, now, self._on_outcome)]

    def _on_outcome(self, outcome: Outcome) -> None:
        """Update the routing table from a reply, or schedule a retry after a transient error."""
        self._is_in_flight = False
        if isinstance(outcome, Mapping):
            lineage = self._lineage() or ""
            if not supersedes(self._version, self._version_of(outcome), lineage):
                self._update(outcome)
            if self._version.lineage != lineage:
                # The nodes have not completed their adoption yet.
                self.request_refresh()
        elif not isinstance(outcome, UnknownOp | Unauthorized):
            self.request_refresh()

    def observe(self, outcome: Outcome) -> None:
        """Update the routing table from any newer topology reply, including one that the application requested.

        Waiting for the next refresh is risky, because all nodes that the client knows may have left the cluster by
        then.
        """
        if self.table is None or not isinstance(outcome, Mapping):
            return
        if supersedes(self._version_of(outcome), self._version, self._lineage() or ""):
            self._update(outcome)

    def _version_of(self, reply: Fields) -> TopologyVersion:
        """Return the version in a reply. Only its epoch counts unless both the node and the client know lineages."""
        followed, reported, epoch = self._lineage(), reply.get("lineage"), reply.get("epoch")
        lineage = reported if isinstance(reported, str) and followed is not None else followed or ""
        return TopologyVersion(lineage, epoch if isinstance(epoch, int) else 0)

    def _update(self, reply: Fields) -> None:
        try:
            table = RoutingTable.from_reply(reply)
        except MalformedReply:
            return  # Ignore an unusable topology. Any node can serve any key.
        self.table = self.fresh = table
        self._version = self._version_of(reply)
