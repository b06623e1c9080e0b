"""The state of an in-flight request to one Raft group. :mod:`.dispatch` describes the phases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex, NodeMask
from kvbus_modes.cp.frames import GroupRequest, NotLeader, OperationResult

OnResponse = Callable[[Sequence[OperationResult] | NotLeader, int, float, Effects], None]
"""Called with the results and the leader's term. Only a request from a peer can receive ``NotLeader``."""


class Phase(Enum):
    """The stage that a request has reached."""

    WAITING = "waiting"
    PROPOSED = "proposed"
    READING = "reading"
    FORWARDED = "forwarded"


class PendingRequest:
    """Operations on one Raft group.

    Attributes:
        leaderless_peers: The owners that reported having no leader.
        columns: The operations of this node's clients, until their late replicas have been recorded.
    """

    __slots__ = (
        "columns",
        "deadline",
        "group_request",
        "is_from_peer",
        "is_write",
        "leaderless_peers",
        "on_response",
        "peer",
        "phase",
        "request_id",
        "results",
        "retry_at",
    )

    def __init__(
        self, request_id: int, group_request: GroupRequest, deadline: float, on_response: OnResponse, is_from_peer: bool
    ) -> None:
        self.request_id = request_id
        self.group_request = group_request
        self.deadline = deadline
        self.on_response = on_response
        self.is_from_peer = is_from_peer
        self.phase = Phase.WAITING
        # Precomputed results, which are returned if the request's entry is applied. They are set for increments, for
        # transactions, and for a read that waits for the removal of expired records.
        self.results: list[OperationResult] | None = None
        self.peer: NodeIndex | None = None
        self.leaderless_peers: NodeMask = 0
        self.retry_at = 0.0
        self.columns: RequestColumns | None = None
        # Writes are never retried when their outcome is unknown, because they must not be executed twice.
        self.is_write = group_request.kind not in ("get", "scan")
