"""Jobs: the commands and transactions that wait for the cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvbus.gateway.redis.commands.table import Command
from kvbus.gateway.redis.replies import Reply

GET, SET, INCREMENT, OTHER = range(4)
"""The kinds of jobs. ``SET`` is an unconditional write whose TTL, if it has one, is relative."""


class Call(NamedTuple):
    """A command and its arguments."""

    command: Command
    arguments: list[bytes]


class Transaction(NamedTuple):
    """The commands between ``MULTI`` and ``EXEC``, and the revision of each watched key."""

    calls: Sequence[Call]
    watched: Mapping[bytes, int]


class Pending:
    """A reply that is not known yet. ``on_done`` is set only while the connection waits for this reply."""

    __slots__ = ("is_done", "on_done", "reply", "request_bytes")

    def __init__(self) -> None:
        self.is_done = False
        self.reply: Reply = None
        self.on_done: Callable[[], None] | None = None
        self.request_bytes = 0

    def finish(self, reply: Reply) -> None:
        self.reply, self.is_done = reply, True
        if self.on_done is not None:
            self.on_done()


class Job(Pending):
    """One command or transaction on distinct ``keys``.

    Attributes:
        value: The value of a job of the kind ``SET``.
        ttl_ms: The TTL of a job of the kind ``SET``.
        deadline: The monotonic time by which the job gets its reply.
        blockers: The number of its keys on which an earlier job has not finished.
    """

    __slots__ = ("blockers", "deadline", "keys", "kind", "ttl_ms", "value", "work")

    def __init__(self, kind: int, keys: tuple[bytes, ...], work: Call | Transaction) -> None:
        super().__init__()
        self.kind = kind
        self.keys = keys
        self.work = work
        self.value = b""
        self.ttl_ms: int | None = None
        self.deadline = 0.0
        self.blockers = 0

    @property
    def writes(self) -> bool:
        calls = [self.work] if isinstance(self.work, Call) else self.work.calls
        return any(call.command.writes for call in calls)
