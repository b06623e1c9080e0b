"""Sets a node's storage budget from the backlogs of its own engine and of its peers' engines.

A replica cannot delay the writes of its peers without delaying their reads too. It therefore reports its backlog, and
the writes wait at the nodes that have received them from clients. Source: PEER_PROTOCOL.md, "Storage backlog".
"""

from __future__ import annotations

from math import inf
from struct import Struct
from struct import error as struct_error

from kvbus.core.tick import Effects
from kvbus.core.topology.features import STORAGE_BACKLOG
from kvbus.core.types import NodeIndex
from kvbus.ports.mode import ModeContext

BACKLOG = b"\x3a"
"""The first byte of a report."""
_REPORT = Struct("<cI")
_REPORT_SECONDS = 0.25
"""The interval at which a node repeats its report. A report expires after four intervals."""
_MINORITY_REST_SECONDS = 0.016
"""A minority of the replicas lowers the budget to no less than 4 MB/s, because their workers may have hung."""


class StorageBacklog:
    """The backlogs that limit one node's writes.

    Args:
        context: The node's engine, links and storage budget.
        can_report: False if a third-party mode uses the frame kind of a report.

    Attributes:
        is_active: Whether :meth:`step` has work in every step. Otherwise it has work only after a write.
    """

    def __init__(self, context: ModeContext, *, can_report: bool) -> None:
        self._context, self._engine, self._budget = context, context.engine, context.pacer.incoming
        self._can_report = can_report
        self.is_active = False
        # Each peer's ``Engine.rest_seconds``, and the time at which its report expires.
        self._reports: dict[NodeIndex, tuple[float, float]] = {}
        self._reported_seconds, self._report_at = 0.0, inf

    def record_report(self, peer: NodeIndex, frame: bytes, now: float) -> None:
        """Record a peer's BACKLOG frame."""
        try:
            _, rest_us = _REPORT.unpack(frame)
        except struct_error:
            self._context.metrics.peer_protocol_errors_total += 1
        else:
            self._reports[peer] = rest_us / 1e6, now + 4 * _REPORT_SECONDS
            self.is_active = True

    def step(self, now: float, out: Effects, *, is_stopping: bool) -> None:
        """Update the budget, and report this node's backlog if it has changed or the last report is old."""
        rest_seconds = self._engine.rest_seconds
        if not (rest_seconds or self.is_active):
            return
        if self._engine.read_only:
            # The engine rejects writes, so slowing them down would gain nothing.
            rest_seconds = 0.0
        if rest_seconds != self._reported_seconds or now >= self._report_at:
            self._report(rest_seconds, now, out)
        self._reports = {peer: report for peer, report in self._reports.items() if report[0] and now < report[1]}
        # A stopping node must reply to its queued requests at once.
        self._budget.update(0.0 if is_stopping else max(rest_seconds, self._peers_rest_seconds()), now)
        self._budget.send_due(now, out)
        self.is_active = bool(rest_seconds or self._reports)
        if self.is_active:
            out.wake(min(self._report_at, now + _REPORT_SECONDS))

    def _report(self, rest_seconds: float, now: float, out: Effects) -> None:
        self._reported_seconds, self._report_at = rest_seconds, now + _REPORT_SECONDS if rest_seconds else inf
        context, frame = self._context, _REPORT.pack(BACKLOG, int(min(rest_seconds, 60.0) * 1e6))
        peers = context.links.reachable() & ~(1 << context.me) if self._can_report else 0
        for peer in context.topology.state.current_members():
            if peers >> peer & 1 and context.peer_supports(peer, STORAGE_BACKLOG):
                out.send_peer(peer, frame)

    def _peers_rest_seconds(self) -> float:
        minority = (len(self._context.topology.raft_owners[0]) - 1) // 2
        descending = sorted((seconds for seconds, _ in self._reports.values()), reverse=True)
        capped = [min(seconds, _MINORITY_REST_SECONDS) for seconds in descending[:minority]]
        return max([*capped, *descending[minority:]], default=0.0)
