"""Flow control and load shedding for one *flow*, which is the requests of one connection to one keyspace.

Started work can only succeed or time out, so a :class:`Window` limits it. The excess waits in the flow's queue, where a
refusal is still cheap and definite. A burst may wait there for most of its deadline. A flow whose queue does not drain
is *overloaded*, and refuses its requests after a short wait.

While the storage engine is behind, each flow is also *paced* by the bytes that it sends. The engine's own pause is the
same for a commit of any size, so it would have to delay every client greatly in order to slow down a bulk load.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

from kvbus.core.request import DEADLINE_SHARE, ClientOrigin

_TARGET_SECONDS = 0.15
"""The time that started work should take. Longer queues at the replicas add latency and little throughput."""
_SLOW_PATH_FACTOR, _MAX_TARGET_SHARE = 1.5, 0.25
"""On a slow disk or link, the target is a multiple of the fastest round, up to a share of the deadline."""
_STALL_SECONDS, _MAX_STALLED_SCALE = 0.3, 8
"""A window that completes nothing for this long doubles. During an overload, it stops doubling at this scale."""
_GROWTH_FACTOR, _GROWTH_CHECKS = 1.05, 4
"""A queue is checked this many times per deadline. It does not drain if it keeps exceeding its peak by the factor."""
_OVERLOAD_GROWTHS, _SHARED_OVERLOAD_GROWTHS = 3, 2
"""The checks with growth after which a flow is overloaded, by itself and next to another overloaded flow."""
_SHED_SHARE = 0.1
"""An overloaded flow refuses the requests that have waited for this share of their deadline."""
_MIN_WAIT_SECONDS = 0.05
_OVERLOAD_SECONDS = 2.0
"""An overload ends when no request has been refused for this long."""
_SMALL_SHARE = 1 / 8
"""A request below this share of its flow's mean size is not shed, such as a lock renewal among batches."""
_PACED_BYTES = 64 << 10
"""A flow may send this much for each pause that the storage engine demands."""
_PACING_SLACK_SECONDS = 0.1
"""A flow may be this far ahead of its pace, so that a light flow never waits."""
_MAX_PACED_SHARE = 1 / 8
"""Pacing delays a request by at most this share of its deadline, so it causes no refusal."""


class QueuedRequest(NamedTuple):
    """A request that has not been started. ``fields`` is the decoded body, which is kept only if it is small."""

    origin: ClientOrigin
    body: bytes
    fields: dict[str, object] | None
    operations: int
    deadline_ms: int
    received_at: float


class Window:
    """A delay-based congestion window for the keys that a flow has in flight.

    A *round* begins when the window is full, and ends when as many keys have completed as were in flight at that time.
    Its duration is therefore the mean latency of started work.

    Attributes:
        round_seconds: The duration of the last round.
        scale: The size of the window, as a multiple of the flow's share of the node.
        started: The keys that the flow has started in this round. The caller counts them.
    """

    __slots__ = ("_fastest_seconds", "_round_at", "_stalled_at", "_unfinished", "round_seconds", "scale", "started")

    def __init__(self) -> None:
        self.round_seconds, self.scale = 0.0, 1.0
        self.started = self._unfinished = 0
        self._round_at: float | None = None
        self._fastest_seconds = self._stalled_at = inf

    def record_full(self, in_flight: int, now: float) -> None:
        """Begin a round, unless one is in progress."""
        if self._round_at is None:
            self._round_at, self._stalled_at = now, now + _STALL_SECONDS
            self.started, self._unfinished = 0, in_flight

    def adjust(self, in_flight: int, deadline_seconds: float, now: float, *, is_overloaded: bool) -> None:
        """Resize the window if its round has ended or stalled."""
        if self._round_at is None or now <= self._round_at:
            return
        unfinished = in_flight - self.started
        if unfinished <= 0:
            seconds = self.round_seconds = now - self._round_at
            self._round_at = None
            self._fastest_seconds = min(self._fastest_seconds, seconds)
            slow_target = min(self._fastest_seconds * _SLOW_PATH_FACTOR, deadline_seconds * _MAX_TARGET_SHARE)
            self.scale = max(1.0, self.scale * min(max(_TARGET_SECONDS, slow_target) / seconds, 2.0))
        elif unfinished < self._unfinished:
            self._unfinished, self._stalled_at = unfinished, now + _STALL_SECONDS
        elif now >= self._stalled_at and not (is_overloaded and self.scale >= _MAX_STALLED_SCALE):
            # Busy replicas complete work steadily. This work waits for an election or a disk instead, and the queued
            # requests may be for other replicas or can share the next fsync.
            self.scale *= 2
            self._round_at = None


class Flow:
    """The queued requests of one connection to one keyspace, in the order of their arrival.

    Attributes:
        overloaded_until: The flow is overloaded before this time.
        used_at: The time at which the queue last became empty.
    """

    def __init__(self, client: bytes, keyspace: str) -> None:
        self.client, self.keyspace = client, keyspace
        self.requests: deque[QueuedRequest] = deque()
        self.window = Window()
        self.overloaded_until = self.used_at = -inf
        # The number of queued operations, and the sum of their deadlines.
        self._operations = self._deadlines_ms = 0
        self._checked_at = -inf
        self._peak_operations = self._growths = 0
        # The time at which the started bytes are paid for, and the time from which a queued request must not be paced.
        self._paced_until = self._urgent_at = -inf

    @property
    def deadline_seconds(self) -> float:
        """The mean deadline of the queued operations. The queue must not be empty."""
        return self._deadlines_ms / self._operations / 1000

    def push(self, request: QueuedRequest) -> None:
        if not self.requests:
            self._checked_at, self._peak_operations, self._growths = request.received_at, 0, 0
            self._urgent_at = inf
        if (urgent_at := request.received_at + request.deadline_ms * (_MAX_PACED_SHARE / 1000)) < self._urgent_at:
            self._urgent_at = urgent_at
        self.requests.append(request)
        self._operations += request.operations
        self._deadlines_ms += request.operations * request.deadline_ms

    def pop(self) -> QueuedRequest:
        request = self.requests.popleft()
        self._operations -= request.operations
        self._deadlines_ms -= request.operations * request.deadline_ms
        return request

    def try_pace_next(self, rest_seconds: float, now: float) -> bool:
        """Charge the oldest request to the flow's pace, or return False if the request must wait."""
        ahead_seconds = max(0.0, self._paced_until - now)
        if ahead_seconds > _PACING_SLACK_SECONDS and now < self._urgent_at:
            return False
        seconds = rest_seconds * len(self.requests[0].body) / _PACED_BYTES
        self._paced_until = now + min(ahead_seconds, _PACING_SLACK_SECONDS) + seconds
        return True

    def detect_overload(self, now: float, full_at: float, *, is_node_overloaded: bool) -> None:
        """Begin an overload if requests keep arriving, and the queue is too long or has kept growing.

        ``full_at`` is the last time at which the node's queue had no room, which counts as growth. While another flow
        is overloaded, less growth is enough, because refused clients move between the nodes.
        """
        deadline_seconds = self.deadline_seconds
        interval = deadline_seconds / _GROWTH_CHECKS
        if now >= self._checked_at + interval:
            has_grown = self._operations > self._peak_operations * _GROWTH_FACTOR or full_at > self._checked_at
            self._growths = self._growths + 1 if has_grown else max(0, min(self._growths, _GROWTH_CHECKS) - 1)
            self._checked_at, self._peak_operations = now, max(self._peak_operations, self._operations)
        is_growing = self._growths >= (_SHARED_OVERLOAD_GROWTHS if is_node_overloaded else _OVERLOAD_GROWTHS)
        max_wait = interval if is_growing else self._max_wait(deadline_seconds, now)
        # A single request is no burst. It has waited for other flows, as it does among thousands of blocking clients.
        is_burst = len(self.requests) > 1 and now - self.requests[-1].received_at >= interval
        if not is_burst and now - self.requests[0].received_at >= max(max_wait, _MIN_WAIT_SECONDS):
            self.overloaded_until = now + _OVERLOAD_SECONDS

    def sheds_next(self, now: float) -> bool:
        """Return whether the oldest request must be refused. An early refusal prolongs the overload."""
        request = self.requests[0]
        waited, deadline_seconds = now - request.received_at, request.deadline_ms / 1000
        if (
            now < self.overloaded_until
            and waited >= max(deadline_seconds, self.deadline_seconds) * _SHED_SHARE
            and not self.is_next_small()
        ):
            self.overloaded_until = now + _OVERLOAD_SECONDS
            return True
        return waited >= _MIN_WAIT_SECONDS and waited >= self._max_wait(deadline_seconds, now)

    def _max_wait(self, deadline_seconds: float, now: float) -> float:
        """Return the wait after which a request would probably time out if it were started."""
        if now < self.overloaded_until:
            needed = min(2 * self.window.round_seconds, self.deadline_seconds / 2)
        else:
            needed = min(self.window.round_seconds, _STALL_SECONDS)
        return min(deadline_seconds * DEADLINE_SHARE, deadline_seconds - needed)

    def is_next_small(self) -> bool:
        """Return whether the oldest request is so small that holding or refusing it would save almost nothing."""
        return self.requests[0].operations * len(self.requests) < self._operations * _SMALL_SHARE
