"""The due jobs that a worker cannot take for now, because a restore has fenced them.

Such jobs stay at the head of the queue. A worker that tried each of them, or read them again for each poll, would keep
the jobs behind them waiting. It therefore remembers them, and the place in the index at which they end, for a while.
"""

from math import inf

from kvbus.core.backup.selection import KeySelection
from kvbus.errors import ClientError

_MIN_SECONDS = 1.0
_SECONDS_PER_SECOND_OF_PAGING = 10
"""Reading a long backlog again takes at most a tenth of a worker's time."""


class SkippedJobs:
    """The skipped jobs of one queue object.

    Attributes:
        cursor: A position in the queue's index before which all jobs are skipped, or None for its start.
    """

    def __init__(self) -> None:
        self.cursor: bytes | None = None
        self._selections: list[KeySelection] = []
        self._keys: dict[bytes, None] = {}
        self._forget_at = -inf

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys or any(each.selects(key) for each in self._selections)

    def add_fenced(self, key: bytes, refusal: ClientError, now: float) -> None:
        """Skip the job ``key``, and all others that the refusal shows to be fenced."""
        match refusal.details:
            case {"prefix": str(prefix), "tag": str(tag)}:
                self._selections.append(KeySelection(bytes.fromhex(prefix), bytes.fromhex(tag)))
            case _:
                self._keys[key] = None
        self._forget_at = max(self._forget_at, now + _MIN_SECONDS)

    def pass_page(self, cursor: bytes, seconds: float) -> None:
        """Record that a page of skipped jobs ends at ``cursor``. Its query has taken ``seconds``."""
        self.cursor = cursor
        self._forget_at += seconds * _SECONDS_PER_SECOND_OF_PAGING

    def forget_if_due(self, now: float) -> None:
        """Let the worker try the jobs again, because nothing announces the end of a restore."""
        if now >= self._forget_at:
            self.cursor, self._selections, self._keys = None, [], {}
