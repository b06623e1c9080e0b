"""A delay-based congestion window, which limits the work that a node has in flight for one keyspace.

Started work can only succeed or time out, and it delays other clients at the replicas. The excess therefore waits in
the request queue, where clients take turns and a refusal is definite.
"""

from math import inf

from kvbus.core.request import DEADLINE_SHARE

_TARGET_SECONDS = 0.05
"""The time that started work should take. Longer queues at the replicas add latency and little throughput."""
_SLOW_PATH_FACTOR = 1.5
"""On a slow disk or link, the target is this multiple of the fastest round."""
_BUSY_SHARE, _BUSY_FACTOR = 0.5, 0.75
"""If the node was too busy to poll its queue for this share of a long round, the window shrinks by this factor.

Such a round is long because of the CPU and not because of a slow path, so more work would only delay light clients.
"""
_STALL_SHARE = 1 / 16
"""A full window that completes nothing for this share of a deadline, and for as long as its last round, doubles."""
_MAX_DOUBLINGS = 3
"""The limit for one round. During a long stall, the other requests stay in the queue, where they can be refused."""
_LATENCY_WEIGHT = 1 / 8


class Window:
    """The limit on the cost of the requests in flight.

    One flow may fill the window, and many flows together may fill half as much again. A flow whose requests are slow,
    for example on a hot key, therefore leaves room for the others. Source: Choudhury and Hahne, "Dynamic queue length
    thresholds for shared-memory packet switches".

    A *round* begins when a flow finds no room, and ends when as much work has completed as was in flight at that time.
    Its duration is therefore the mean latency of started work.

    Attributes:
        in_flight: The cost of the requests that have started in this window. The caller adds to it.
        busy_seconds: The time by which the node has polled its queue late in this round. The caller adds to it.
        overloaded_until: The time by which the latest overload of a flow has been renewed or is over. The flows set it.
    """

    def __init__(self, min_size: int) -> None:
        self._min_size = self._size = float(min_size)
        self.in_flight = self._unfinished = self._doublings = 0
        self._round_seconds = self._round_at = self._progress_at = self.busy_seconds = 0.0
        self._fastest_seconds, self.overloaded_until = inf, -inf
        self._latency_seconds = 0.0

    def has_room(self, flow_in_flight: int, deadline_seconds: float, now: float, is_scan: bool) -> bool:
        """Return whether a flow that has ``flow_in_flight`` may start a request with this deadline."""
        if 2 * self.in_flight + flow_in_flight < 3 * self._size:
            return True
        stall_seconds = max(deadline_seconds * _STALL_SHARE, self._round_seconds)
        if self._unfinished <= 0:
            self._unfinished, self._doublings, self.busy_seconds = self.in_flight, 0, 0.0
            self._round_at = self._progress_at = now
        elif is_scan:
            # A few scans can occupy a replica for so long that it looks like a stall, and more would only prolong it.
            return False
        elif now >= self._progress_at + stall_seconds and self._doublings < _MAX_DOUBLINGS and not self._is_busy(now):
            # Busy replicas complete work steadily. This work waits for a link, a disk or an election instead, and the
            # queued requests can share that wait.
            self._size, self._progress_at = 2 * self._size, now
            self._doublings += 1
        return 2 * self.in_flight + flow_in_flight < 3 * self._size

    def finish(self, cost: int, now: float) -> None:
        """Record a completed request, and resize the window if that ends a round."""
        self.in_flight -= cost
        if self._unfinished <= 0:
            return
        self._unfinished -= cost
        self._progress_at = now
        if self._unfinished <= 0 and now > self._round_at:
            seconds = self._round_seconds = now - self._round_at
            # If even the smallest window is far slower than its target, the path itself has become slower.
            has_slowed = self._size == self._min_size and seconds > 2 * self._target_seconds()
            self._fastest_seconds = seconds if has_slowed else min(self._fastest_seconds, seconds)
            max_factor = max(_BUSY_FACTOR, _TARGET_SECONDS / seconds) if self._is_busy(now) else inf
            self._size = max(self._min_size, self._size * min(self._target_seconds() / seconds, max_factor, 2.0))

    def record_latency(self, seconds: float) -> None:
        """Record the time from a request's start to its reply. A window that never fills has no rounds to show it."""
        mean = self._latency_seconds or seconds
        self._latency_seconds = mean + (seconds - mean) * _LATENCY_WEIGHT

    def _is_busy(self, now: float) -> bool:
        return self.busy_seconds > (now - self._round_at) * _BUSY_SHARE

    def _target_seconds(self) -> float:
        return max(_TARGET_SECONDS, self._fastest_seconds * _SLOW_PATH_FACTOR)

    def max_wait_seconds(self, deadline_seconds: float, now: float) -> float:
        """Return the wait after which a request would probably time out if it were started."""
        latency_seconds = self._round_seconds or self._latency_seconds
        # The latency varies more during an overload.
        needed = latency_seconds * _SLOW_PATH_FACTOR * (2 if now < self.overloaded_until else 1)
        return min(deadline_seconds * DEADLINE_SHARE, max(deadline_seconds - needed, deadline_seconds / 2))
