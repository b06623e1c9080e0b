"""The lines in which the calls of one client wait for their turn on a key, so that they do not defeat each other.

Calls that read a key and then write it would all read the same revision, and all but one would conflict in every round.
A ``modify`` therefore waits for its turn before it reads. The keys of a ``transact`` are known only when its function
has run, so it waits before it commits, for the keys that it writes. Each of the two kinds has its own lines.

A turn joins the lines of all its keys at once, and starts when it is the first in each. Two turns have the same order
in all their lines, so there is no deadlock.

The function of a transaction may be slow, or may wait for another transaction. If a line has stood still for as long as
a waiting transaction has left, that transaction therefore takes the turn away. A turn only avoids conflicts, and the
nodes still check every commit. A ``modify`` never loses its turn, because an AP keyspace has no such check.

In an overloaded line, the oldest transactions are always about to reach their deadline or to be cancelled. They must
not use up all turns, so a line must stand still for a minimum time before a turn is taken away, and the newest
transaction follows one that has not committed. That minimum does not protect a call with a much longer timeout.
"""

from collections import OrderedDict
from collections.abc import Iterable

from kvbus.client.api.turn import Turn

_LineId = tuple[str, str, bytes]
"""A kind of turn, a keyspace and a key."""
_MIN_STANDSTILL_SHARE = 1 / 4
"""The minimum time that a line must stand still, as a fraction of the longest wait of the transaction that passes."""


class TurnLines:
    """The turns that have not ended.

    Attributes:
        waiting: The turns that have not started, with the time of their arrival.
    """

    def __init__(self) -> None:
        self.waiting: dict[Turn, float] = {}
        self._lines: dict[_LineId, OrderedDict[Turn, None]] = {}
        self._line_ids: dict[Turn, list[_LineId]] = {}
        # The time at which each line got its first turn.
        self._moved_at: dict[_LineId, float] = {}

    def join(self, turn: Turn, now: float) -> None:
        """Add a turn to the end of its lines, and start it if they are empty."""
        line_ids = self._line_ids[turn] = [(turn.kind, turn.params.keyspace, key) for key in turn.keys]
        for line_id in line_ids:
            self._lines.setdefault(line_id, OrderedDict())[turn] = None
            self._moved_at.setdefault(line_id, now)
        if self._is_first(turn):
            turn.settle(False)
        else:
            self.waiting[turn] = now

    def leave(self, turns: Iterable[Turn], now: float) -> None:
        """Remove turns from their lines, if they are still in them, and start the turns that are then the first."""
        moved: dict[_LineId, Turn] = {}
        for turn in turns:
            self.waiting.pop(turn, None)
            for line_id in self._line_ids.pop(turn, ()):
                if self._first(line_id) is turn:
                    moved[line_id], self._moved_at[line_id] = turn, now
                del self._lines[line_id][turn]
        for line_id, previous in moved.items():
            if not self._lines[line_id]:
                del self._lines[line_id], self._moved_at[line_id]
                continue
            if previous.kind == "transact" and not previous.has_committed:
                newest = next(reversed(self._lines[line_id]))
                if not self._holders(newest):
                    self._move_to_front(newest, now)
            if (value := previous.values.get(line_id[2])) is not None:
                self._first(line_id).values[line_id[2]] = value
        for line_id in filter(self._lines.__contains__, moved):
            if (first := self._first(line_id)) in self.waiting and self._is_first(first):
                # A turn may have ended long before the flush that reports it, and admits the next one.
                first.settle(self.waiting.pop(first) < now)

    def overdue(self, now: float) -> list[Turn]:
        """Remove and return the turns whose deadline has passed, and let transactions pass a line that stands still."""
        if not self.waiting:
            return []
        # An exception from a signal handler can keep a call from reporting the end of its turn.
        self.leave([turn for turn in self._line_ids if turn.has_ended], now)
        overdue = [turn for turn in self.waiting if turn.deadline <= now]
        self.leave(overdue, now)
        for turn in [each for each in self.waiting if each.kind == "transact"]:
            if turn in self.waiting and any(self._may_pass(turn, line_id, now) for line_id in self._line_ids[turn]):
                self._overtake(turn, now)
        return overdue

    def _may_pass(self, turn: Turn, line_id: _LineId, now: float) -> bool:
        still_seconds, deadline_ms = now - self._moved_at[line_id], turn.params.deadline_ms
        # Calls with equal timeouts have slightly different waits, because their first runs have used some time.
        is_more_urgent = 2 * deadline_ms < self._first(line_id).params.deadline_ms
        minimum_seconds = 0 if is_more_urgent else deadline_ms / 1000 * _MIN_STANDSTILL_SHARE
        return still_seconds >= max(turn.deadline - now, minimum_seconds)

    def _overtake(self, turn: Turn, now: float) -> None:
        holders = self._holders(turn)
        self._move_to_front(turn, now)
        del self.waiting[turn]
        turn.settle(True)
        for holder in holders:
            holder.has_ended = True
        self.leave(holders, now)

    def _holders(self, turn: Turn) -> list[Turn]:
        return [first for first in map(self._first, self._line_ids[turn]) if first not in self.waiting]

    def _move_to_front(self, turn: Turn, now: float) -> None:
        for line_id in self._line_ids[turn]:
            self._lines[line_id].move_to_end(turn, last=False)
            self._moved_at[line_id] = now

    def _first(self, line_id: _LineId) -> Turn:
        return next(iter(self._lines[line_id]))

    def _is_first(self, turn: Turn) -> bool:
        return all(self._first(line_id) is turn for line_id in self._line_ids[turn])
