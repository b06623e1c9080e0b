"""Operations on one Raft group that wait for their answers; :mod:`.requests` has the phases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus_modes.cp.frames import Answer, Asked, Moved

Reply = Callable[[Sequence[Answer] | Moved, int, float, Effects], None]
"""Given the answers and the leader's term; ``Moved`` only where the request came from a peer."""


class Phase(Enum):
    """Where a request is."""

    WAITING = "waiting"
    PROPOSED = "proposed"
    READING = "reading"
    FORWARDED = "forwarded"


class Request:
    """Operations on different keys of one Raft group. ``refused`` are the owners (bits) that know of no leader."""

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

    def __init__(self, number: int, asked: Asked, deadline: float, reply: Reply, is_from_peer: bool) -> None:
        self.number = number
        self.asked = asked
        self.deadline = deadline
        self.reply = reply
        self.is_from_peer = is_from_peer
        self.phase = Phase.WAITING
        # Of a read that waits for the removal of what has expired, and of increments: what they come to if their entry
        # is applied.
        self.answers: list[Answer] | None = None
        self.peer: NodeIndex | None = None
        self.refused = 0
        self.retry_at = 0.0
        # Whether it must not be done twice.
        self.is_write = asked.kind in ("put", "incr")
