"""The detection of the times in which this node itself did not run.

A stopped process or a blocked event loop receives nothing, so all its peers appear silent when it resumes. A node
notices such a pause by a timer that fires late. Raft and the judgements of health leave that time out.
"""

from math import inf

IDLE_SECONDS = 1.0
"""A node without a timer is expected to step at least this often, because it gossips."""
_MIN_PAUSE_SECONDS = 0.1
"""A shorter delay is no pause, because a busy node causes such delays and every timeout allows for them."""


class OwnPauses:
    """The pauses of this node.

    Attributes:
        total_seconds: The length of all pauses so far.
        ended_at: The time of the first step after the latest pause.
    """

    def __init__(self) -> None:
        self.total_seconds, self.ended_at = 0.0, -inf
        self._polled_at = inf

    def poll(self, now: float, wake_at: float | None) -> None:
        """Record a pause if this step is late. ``wake_at`` is the time that the previous step has requested."""
        due_at = self._polled_at + IDLE_SECONDS
        if wake_at is not None:
            due_at = min(due_at, max(wake_at, self._polled_at))
        self._polled_at = now
        if now - due_at > _MIN_PAUSE_SECONDS:
            self.total_seconds, self.ended_at = self.total_seconds + now - due_at, now
