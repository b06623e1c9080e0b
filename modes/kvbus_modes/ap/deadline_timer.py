"""The timer for the deadlines and hedged reads of batches in flight.

When the timer fires, the mode checks every batch in flight. Wake-up times are rounded up to a common interval, so that
many batches share one check.
"""

from dataclasses import dataclass
from math import ceil, inf

TIMER_RESOLUTION_SECONDS = 0.005
"""The interval to which most wake-up times are rounded up."""


def round_up_to(instant: float, step: float) -> float:
    """Round ``instant`` up to a multiple of ``step``. Both are in seconds."""
    return ceil(instant / step) * step


@dataclass(slots=True, eq=False)
class DeadlineTimer:
    """The earliest wake-up time that any batch has requested, in monotonic seconds, or infinity if there is none.

    The timer never fires late. It may fire early, because a batch does not cancel its request when it completes.
    """

    due_at: float = inf

    def wake_by(self, instant: float) -> None:
        """Make the timer fire no later than ``instant``."""
        if instant < self.due_at:
            self.due_at = instant
