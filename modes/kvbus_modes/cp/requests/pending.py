"""The state of an in-flight request to one Raft group. :mod:`.dispatch` describes the phases."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex, NodeMask
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.requests.group_request import (
    GroupRequest,
)

OnResponse = Callable[[Sequence[OperationResult] | NotLeader, int, float, Effects], None]
"""Called with the results and the leader's term. Only a request from a peer can receive ``NotLeader``."""


class Phase(Enum):
    """The stage that a request has reached."""

    WAITING = "waiting"
    PROPOSED = "proposed"
    READING = "reading"
    FORWARDED = "forwarded"


@dataclass(eq=False, slots=True)
class PendingRequest:
    """Operations on one Raft group.

    Attributes:
        may_forward: Whether this node may pass the request on to the leader.
        columns: The operations of this node's clients, until their late replicas have been recorded.
        results: Precomputed results, which are returned if the request's entry is applied. They are set for increments,
            for transactions, and for a read that waits for the removal of expired records.
        leaderless_peers: The owners that reported having no leader, or no reliable link to it.
    """

    request_id: int
    group_request: GroupRequest
    deadline: float
    on_response: OnResponse
    is_from_peer: bool
    may_forward: bool
    columns: RequestColumns | None
    phase: Phase = Phase.WAITING
    results: list[OperationResult] | None = None
    peer: NodeIndex | None = None
    leaderless_peers: NodeMask = 0
    retry_at: float = 0.0
