"""How a client gets to know a cluster: ``topology`` once and whenever it may have changed."""

from __future__ import annotations

from collections.abc import Mapping

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import PLAIN, Terms
from kvbus.client.machine.routing import RoutingTable
from kvbus.client.replies import MalformedReply, Outcome
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import Unauthorized, UnknownOp

_DEADLINE_MS = 2000
_PAUSE_SECONDS = 1.0
_REFRESH_SECONDS = 30.0
"""Members come and go without any trouble that would tell."""


class _Question(Operation):
    __slots__ = ("introduction",)

    def __init__(self, introduction: Introduction) -> None:
        super().__init__("topology", Terms(DEFAULT_KEYSPACE, _DEADLINE_MS, PLAIN), None)
        self.introduction = introduction

    def settle(self, outcome: Outcome) -> None:
        """Hand the answer on instead of keeping it."""
        self.introduction.answered(outcome)


class Introduction:
    """Asks, and keeps what was learnt: ``table`` (None until known).

    ``fresh`` is a new one that nobody has taken yet. At most one question is open, and after one there is a pause of a
    second.
    """

    def __init__(self) -> None:
        self.table: RoutingTable | None = None
        self.fresh: RoutingTable | None = None
        self._asking = False
        self._wanted = True
        self._not_before = 0.0

    def ask_again(self) -> None:
        """Want the topology anew, after a pause since the last question."""
        self._wanted = True

    def questions(self, now: float) -> list[Operation]:
        """Return what is to be asked now; a node must be there to be asked."""
        is_old = self.table is not None and now >= self._not_before + _REFRESH_SECONDS
        if not (self._wanted or is_old) or self._asking or now < self._not_before:
            return []
        self._asking, self._wanted, self._not_before = True, False, now + _PAUSE_SECONDS
        question = _Question(self)
        question.deadline = now + _DEADLINE_MS * 0.001
        return [question]

    def answered(self, outcome: Outcome) -> None:
        """Learn from an answer; without one, ask again later."""
        self._asking = False
        if isinstance(outcome, Mapping):
            try:
                table = RoutingTable.from_reply(outcome)
            except MalformedReply:
                return  # A topology that this client cannot use: any node answers any key.
            if self.table is None or table.epoch >= self.table.epoch:
                self.table = self.fresh = table
        elif not isinstance(outcome, UnknownOp | Unauthorized):
            self._wanted = True
