"""The slow log: a node's recent slow or timed-out requests. It is kept only in memory, because it holds keys."""

from collections import deque
from operator import attrgetter
from typing import NamedTuple

from kvbus.core.request import Call, ClientOrigin
from kvbus.core.types import NodeMask
from kvbus.errors import RequestTimeout

SLOW_SECONDS = 0.1
"""A request that takes this long is slow, and a replica that has not responded after this time is late."""
_VERY_SLOW_SECONDS = 1.0
_ENTRIES = 128


class SlowRequest(NamedTuple):
    """One entry. ``replied_at`` is a monotonic time, and ``outcome`` is ``ok``, ``degraded`` or an error code."""

    replied_at: float
    op: str
    keyspace: str
    first_key: bytes
    key_count: int
    origin: ClientOrigin
    outcome: str
    queue_seconds: float
    quorum_seconds: float
    late_replicas: NodeMask


class SlowLog:
    """The newest entries. The worst requests have their own list, so that many milder ones cannot evict them."""

    def __init__(self) -> None:
        self._slow: deque[SlowRequest] = deque(maxlen=_ENTRIES)
        self._very_slow: deque[SlowRequest] = deque(maxlen=_ENTRIES)

    def add(self, call: Call, outcome: str, now: float) -> None:
        """Add a client's call that has just been answered."""
        assert isinstance(call.origin, ClientOrigin)
        keys, queue_seconds, quorum_seconds = call.all_keys, call.queue_seconds, now - call.started_at
        is_very_slow = queue_seconds + quorum_seconds >= _VERY_SLOW_SECONDS or outcome == RequestTimeout.code
        (self._very_slow if is_very_slow else self._slow).append(
            SlowRequest(
                now, call.op, call.keyspace or "", keys[0], len(keys), call.origin, outcome,
                queue_seconds, quorum_seconds, call.late_replicas,
            )
        )  # fmt: skip

    def entries(self) -> list[SlowRequest]:
        """Return all entries, starting with the newest."""
        return sorted([*self._slow, *self._very_slow], key=attrgetter("replied_at"), reverse=True)
