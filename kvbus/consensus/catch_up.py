"""Detects when a follower that has just started has caught up with its leader."""

from __future__ import annotations

from math import inf

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendEntries, Heartbeat


class CatchUp:
    """Compares a follower's log with the commit indexes that the leader's messages reveal.

    AppendEntries carries the leader's commit index, and the leader sends one whenever a link comes up. That message may
    be lost, and an idle leader then sends only heartbeats. A heartbeat's commit index is capped at the follower's own
    log, so one heartbeat proves nothing. However, the leader follows up a lagging follower's heartbeat response with
    entries or a snapshot. Heartbeats therefore suffice if nothing contradicts them for ``quiet_seconds``.
    """

    def __init__(self, log: GroupLog, quiet_seconds: float) -> None:
        self._log, self._quiet_seconds = log, quiet_seconds
        # The highest index that is known to be committed.
        self._committed = 0
        # The time since which no message has shown that the log is behind.
        self._current_since = inf

    def expect(self, message: AppendEntries | Heartbeat) -> None:
        """Record a leader's message before the follower handles it, which may fail on a full disk."""
        index = message.commit if isinstance(message, AppendEntries) else message.dispensable
        self._committed = max(self._committed, index)

    def is_complete(self, message: AppendEntries | Heartbeat, now: float) -> bool:
        """Return whether the log has every committed entry, now that the follower has handled ``message``."""
        log = self._log
        # A new leader's commit index may be too low, but all committed entries precede the entries of its own term.
        if not log.is_whole or log.last < self._committed or log.term_at(log.last) != message.term:
            self._current_since = inf
            return False
        self._current_since = min(self._current_since, now)
        return isinstance(message, AppendEntries) or now >= self._current_since + self._quiet_seconds
