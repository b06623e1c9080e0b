"""The state of an in-flight request to one Raft group. :mod:`.dispatch` describes the phases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus_modes.cp.frames import Answer, GroupRequest, NotLeader

Reply = Callable[[Sequence[Answer] | NotLeader, int, float, Effects], None]
"""Called with the results and the leader's term. Only a request from a peer can receive ``NotLeader``."""


class Phase(Enum):
    """The stage that a request has reached."""

    WAITING = "waiting"
    PROPOSED = "proposed"
    READING = "reading"
    FORWARDED = "forwarded"


class Request:
    """Operations on one Raft group. ``refused`` is a bitmask of the owners that reported having no leader."""

    __slots__ = (
        "answers",
        "asked",
        "deadline",
        "is_from_peer",
        "is_write",
        "number",
        "peer",
        "phase",
        "refused",
        "reply",
        "retry_at",
    )

    def __init__(
        self, number: int, group_request: GroupRequest, deadline: float, reply: Reply, is_from_peer: bool
    ) -> None:
        self.number = number
        self.asked = group_request
        self.deadline = deadline
        self.reply = reply
        self.is_from_peer = is_from_peer
        self.phase = Phase.WAITING
        # Precomputed results, which are returned if the request's entry is applied. They are set for increments, for
        # transactions, and for a read that waits for the removal of expired records.
        self.answers: list[Answer] | None = None
        self.peer: NodeIndex | None = None
        self.refused = 0
        self.retry_at = 0.0
        # Writes are never retried when their outcome is unknown, because they must not be executed twice.
        self.is_write = group_request.kind not in ("get", "scan")
