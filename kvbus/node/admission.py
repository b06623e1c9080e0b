"""Admission control, which decides whether a client request goes to its mode, waits or is rejected.

=====================================================  ====================================================
condition                                              outcome
=====================================================  ====================================================
The node is starting.                                  The request is queued for up to two seconds.
The node is stopping, is leaving or was not accepted.  ``ShuttingDown``
Another member does not support the operation.         ``Unsupported``
The keyspace was dropped after the request's parsing.  ``UnknownKeyspace``
A scan asks for an order that it cannot have.          ``BadRequest``
=====================================================  ====================================================
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from math import inf

from kvbus.cluster.clock import ClusterClock
from kvbus.cluster.readiness import Readiness
from kvbus.core.keyspace import keyspace_dropped
from kvbus.core.request import RequestColumns, ScanRequest
from kvbus.core.tick import Effects, Tick
from kvbus.errors import BadRequest, ClientError, RequestTimeout, ShuttingDown, Unsupported
from kvbus.node.ordered_scans import narrow_scan
from kvbus.ports.mode import Mode, ModeContext

_STARTUP_WAIT_SECONDS = 2.0
"""How long a starting node waits for links to all other members before it serves clients without them."""


class Admission:
    """Filters the client requests of each tick.

    Attributes:
        is_starting: True until the links to the peers are up. Without its peers, the node could report a key as absent
            although other replicas have it.
        is_draining: True if the node is about to leave the cluster, so that clients must use other nodes.
        unsupported: The error message for each operation or option that is rejected because a member runs an older
            version.
    """

    def __init__(
        self, context: ModeContext, modes: Mapping[str, Mode], readiness: Readiness, clock: ClusterClock | None
    ) -> None:
        self._topology, self._keyspaces, self._links = context.topology, context.keyspaces, context.links
        self._modes = modes
        self._readiness = readiness
        self._clock = clock
        self.is_starting = True
        self.is_draining = False
        self.unsupported: Mapping[str, str] = {}
        self._startup_deadline = inf
        # The requests that arrived during start-up, and their deadlines. All three are empty afterwards.
        self._queued_requests: list[RequestColumns] = []
        self._queued_scans: list[ScanRequest] = []
        self._deadlines: dict[RequestColumns, float] = {}

    def admit(self, tick: Tick, out: Effects) -> Tick:
        """Return ``tick`` with the requests and scans that the modes should run now. Queue or reject the others."""
        if self.is_starting:
            tick = self._queue_during_startup(tick, out)
        if tick.is_stopping or self.is_draining or self._links.rejected_reason:
            return self._reject_all(tick, out)
        if self.unsupported and tick.requests:
            tick = self._reject_unsupported(tick, out)
        if tick.scans:
            tick = tick.replace(scans=self._narrow_scans(tick.scans, out))
        return tick

    def pending(self) -> int:
        """Return the number of client operations that wait for the end of the start-up."""
        return sum(len(columns.calls) for columns in self._queued_requests) + len(self._queued_scans)

    def drop_keyspaces(self, names: Container[str], tick: Tick, out: Effects) -> Tick:
        """Reject the requests for keyspaces that have just been dropped, and return ``tick`` without them."""
        requests = self.reject_dropped(tick.requests, out)
        self._queued_requests = self.reject_dropped(self._queued_requests, out)
        for scan in (*tick.scans, *self._queued_scans):
            if scan.keyspace in names:
                out.fail(scan.call, keyspace_dropped(scan.keyspace))
        self._queued_scans = [scan for scan in self._queued_scans if scan.keyspace not in names]
        return tick.replace(requests=requests, scans=[scan for scan in tick.scans if scan.keyspace not in names])

    def reject_dropped(self, requests: list[RequestColumns], out: Effects) -> list[RequestColumns]:
        """Reject the operations that were parsed for a keyspace that no longer exists, and return the others.

        If a new keyspace has the same name, mode and ``typed`` setting, the operations apply to the new keyspace.
        """
        admitted: list[RequestColumns] = []
        for columns in requests:
            keyspace = self._keyspaces.get(columns.keyspace)
            if keyspace is not None and all(
                call.token_name == self._modes[keyspace.mode].token_name and (call.view is not None) == keyspace.typed
                for call in columns.calls
            ):
                admitted.append(columns)
            else:
                _reject(columns, keyspace_dropped(columns.keyspace), out)
        return admitted

    def _queue_during_startup(self, tick: Tick, out: Effects) -> Tick:
        """Queue the tick's requests while the node is starting. The tick that ends the start-up receives them all."""
        self._startup_deadline = min(self._startup_deadline, tick.now + _STARTUP_WAIT_SECONDS)
        self.is_starting = (
            tick.now < self._startup_deadline
            and self._is_waiting_for_peers()
            and not (tick.is_stopping or self._links.rejected_reason)
        )
        requests, scans = self._queued_requests + tick.requests, self._queued_scans + tick.scans
        if not self.is_starting:
            self._queued_requests, self._queued_scans = [], []
            return tick.replace(requests=self._reject_expired(requests, tick.now, out), scans=scans)
        self._queued_requests, self._queued_scans = requests, scans
        self._deadlines |= {columns: tick.now + columns.options.deadline_ms / 1000 for columns in tick.requests}
        out.wake(self._startup_deadline)
        return tick.replace(requests=[], scans=[])

    def _is_waiting_for_peers(self) -> bool:
        """Return whether the node lacks a link to a member, a peer's newer topology or samples of its peers' clocks.

        The newer topology matters because a keyspace may have been dropped in it.
        """
        if self._topology.member_mask & ~self._links.reachable() or self._readiness.peers_ahead():
            return True
        return self._clock is not None and self._clock.awaits_samples

    def _reject_expired(self, requests: list[RequestColumns], now: float, out: Effects) -> list[RequestColumns]:
        """Reject the requests whose deadline passed during start-up, and return the others.

        The client has stopped waiting for such a write, which could otherwise replace a later one.
        """
        deadlines, self._deadlines = self._deadlines, {}
        error = RequestTimeout("the deadline passed while the node was starting", details={"cause": "deadline"})
        admitted: list[RequestColumns] = []
        for columns in requests:
            if now < deadlines.get(columns, inf):
                admitted.append(columns)
            else:
                _reject(columns, error, out)
        return admitted

    def _reject_all(self, tick: Tick, out: Effects) -> Tick:
        reason = "the node is stopping" if tick.is_stopping else "the node is leaving the cluster"
        error = ShuttingDown(f"{self._links.rejected_reason or reason}; try another node")
        for columns in tick.requests:
            _reject(columns, error, out)
        for scan in tick.scans:
            out.fail(scan.call, error)
        return tick.replace(requests=[], scans=[])

    def _reject_unsupported(self, tick: Tick, out: Effects) -> Tick:
        admitted: list[RequestColumns] = []
        for columns in tick.requests:
            if name := next((name for name in self.unsupported if _uses(columns, name)), None):
                _reject(columns, Unsupported(self.unsupported[name]), out)
            else:
                admitted.append(columns)
        return tick if admitted == tick.requests else tick.replace(requests=admitted)

    def _narrow_scans(self, scans: list[ScanRequest], out: Effects) -> list[ScanRequest]:
        """Restrict each scan to a single partition where that is possible, and reject the invalid scans."""
        admitted: list[ScanRequest] = []
        for scan in scans:
            try:
                admitted.append(narrow_scan(scan, self._keyspaces[scan.keyspace], self._topology.shift))
            except BadRequest as error:
                out.fail(scan.call, error)
        return admitted


def _uses(columns: RequestColumns, gated: str) -> bool:
    """Return whether operations use ``gated``, which is a kind, an option, or ``"KIND with OPTION"``."""
    return gated == columns.kind or bool(getattr(columns.options, gated.removeprefix(f"{columns.kind} with "), None))


def _reject(columns: RequestColumns, error: ClientError, out: Effects) -> None:
    """Fail every operation in ``columns``, and reply to each call that is complete as a result."""
    for call, slot in zip(columns.calls, columns.slots, strict=True):
        if not call.refuse(slot, error):
            continue
        if call.is_divided:
            # Another part of the call may already have been executed, so the call must not fail as a whole.
            out.reply(call)
        else:
            out.fail(call, error)
