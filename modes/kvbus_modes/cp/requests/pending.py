"""The state of an in-flight request to one Raft group. :mod:`.dispatch` describes the phases."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import ClientError
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.requests.group_request import (
    GroupRequest,
    Puts,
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

    def refuse_rows(self, errors: Mapping[int, ClientError]) -> None:
        """Remove some rows from a batch of writes. The response to the other rows will include their ``errors``."""
        whole, respond = self.group_request, self.on_response
        assert isinstance(whole, Puts), "only puts and deletes are independent of each other"
        rows = range(len(whole.keys))
        kept = [at for at in rows if at not in errors]

        def respond_to_all(
            response: Sequence[OperationResult] | NotLeader, term: int, now: float, out: Effects
        ) -> None:
            if not isinstance(response, NotLeader):
                results = {**errors, **dict(zip(kept, response, strict=True))}
                response = [results[at] for at in rows]
            respond(response, term, now, out)

        self.on_response = respond_to_all
        self.group_request = replace(
            whole,
            keys=[whole.keys[at] for at in kept],
            values=[whole.values[at] for at in kept],
            expected=[whole.expected[at] for at in kept],
        )
