"""Detects when a follower that has just started has caught up with its leader."""

from math import inf

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendEntries, Heartbeat


class CatchUp:
    """Compares a follower's log with the commit indexes that the leader's messages reveal.

    AppendEntries carries the leader's commit index, and the leader sends one whenever a link comes up. That message may
    be lost, and an idle leader then sends only heartbeats. A heartbeat's commit index is capped at the follower's own
    log, so one heartbeat proves nothing. However, the leader follows up a lagging follower's heartbeat response with
    entries or a snapshot. Heartbeats therefore suffice if nothing contradicts them for ``settle_seconds``.
    """

    def __init__(self, log: GroupLog, settle_seconds: float) -> None:
        self._log, self._settle_seconds = log, settle_seconds
        # The highest index that the leader of ``_term`` has reported as committed. The reports of earlier leaders are
        # obsolete, because a restored group may have continued without their entries.
        self._term = self._commit_index = 0
        # The time since which no message has shown that the log is behind.
        self._up_to_date_since = inf

    def observe(self, message: AppendEntries | Heartbeat) -> None:
        """Record a leader's message before the follower handles it, which may fail on a full disk."""
        index = message.commit if isinstance(message, AppendEntries) else message.trim_index
        if message.term > self._term or index > self._commit_index:
            self._term, self._commit_index = message.term, index

    def has_caught_up(self, message: AppendEntries | Heartbeat, now: float) -> bool:
        """Return whether the log has every committed entry, now that the follower has handled ``message``."""
        log = self._log
        # A new leader's commit index may be too low, but all committed entries precede the entries of its own term.
        if not log.is_complete or log.last_index < self._commit_index or log.term_at(log.last_index) != message.term:
            self._up_to_date_since = inf
            return False
        self._up_to_date_since = min(self._up_to_date_since, now)
        return isinstance(message, AppendEntries) or now >= self._up_to_date_since + self._settle_seconds
