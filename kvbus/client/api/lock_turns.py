"""The rule by which a busy lock changes hands. It needs no queue in the cluster.

Waiters poll, so a holder that takes its lock again at once would always win. After a *turn* of consecutive leases, the
holder therefore *yields*: it takes the lock only after seeing it free for the waiters' whole polling interval. It keeps
yielding for most of a round of turns, so that those who have waited longer go first. A turn also continues
while a client hands a lock or a permit from one of its waiters to the next.
"""

from collections import OrderedDict
from math import inf
from typing import NamedTuple

_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.1, 0.5
_FREE_SHARE = 0.1
"""A holder leaves its lock free for this share of the time for which it has held it."""
_TURN_SECONDS, _CONTENDED_TURN_SECONDS = 1.0, 0.4
_YIELD_SHARE = 0.75
"""A holder yields for this share of its previous wait, which approximates one round of turns."""
_MAX_LOCKS = 1024


def poll_seconds(held_seconds: float) -> float:
    """Return the longest interval at which waiters poll a lease of this age."""
    return min(max(held_seconds * _FREE_SHARE, _MIN_POLL_SECONDS), _MAX_POLL_SECONDS)


class LockTurn(NamedTuple):
    """A series of leases. ``waited_seconds`` is the time for which other holders had delayed the first one."""

    waited_seconds: float = 0.0
    held_seconds: float = 0.0
    released_at: float = -inf

    @property
    def yield_seconds(self) -> float:
        """The time for which the next acquisition yields, or 0 if the turn continues."""
        if self.held_seconds < (_CONTENDED_TURN_SECONDS if self.waited_seconds else _TURN_SECONDS):
            return 0.0
        return max(self.waited_seconds, 2 * self.held_seconds) * _YIELD_SHARE


class LockTurns:
    """The turns of the most recently released locks, by keyspace and key. Threads can share it."""

    def __init__(self) -> None:
        self._turns: OrderedDict[tuple[str, bytes], LockTurn] = OrderedDict()

    def record(self, key_id: tuple[str, bytes], turn: LockTurn) -> None:
        self._turns[key_id] = turn
        if len(self._turns) > _MAX_LOCKS:
            self._turns.popitem(last=False)

    def resume(self, key_id: tuple[str, bytes], now: float) -> LockTurn:
        """Return the turn that an acquisition continues. It is a new one if the holder has rested long enough."""
        turn = self._turns.pop(key_id, LockTurn())
        return turn if now - turn.released_at < min(turn.held_seconds * _FREE_SHARE, _MAX_POLL_SECONDS) else LockTurn()
