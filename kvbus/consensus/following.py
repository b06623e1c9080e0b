"""The Raft follower's handling of AppendEntries and heartbeats."""

from __future__ import annotations

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendEntries, AppendResponse, Heartbeat, HeartbeatResponse
from kvbus.core.types import Lsn, NodeIndex


def handle_leader_message(
    log: GroupLog, leader: NodeIndex, message: AppendEntries | Heartbeat, commit: int
) -> tuple[AppendResponse | HeartbeatResponse, int, Lsn]:
    """Handle a message from the leader, given this replica's commit index ``commit``.

    Returns:
        The response, the commit index that the message establishes for this replica, and the LSN that must be durable
            before the response is sent.

    Raises:
        ReadOnly: The disk is full. Nothing was changed.
    """
    if isinstance(message, AppendEntries):
        return _handle_append(log, message, commit)
    if message.admitted and message.admitted == log.learner:
        if not log.vote:
            # This replica may have voted for another candidate in this term and lost the record of that vote.
            log.save(message.term, leader + 1)
        log.promote()
    # The leader's match index may describe a log that the learner has lost. A restored log can differ below that index.
    confirmed = 0 if log.learner else message.commit
    return HeartbeatResponse(message.term, message.round, log.learner), confirmed, log.state_lsn


def _handle_append(log: GroupLog, message: AppendEntries, commit: int) -> tuple[AppendResponse, int, Lsn]:
    """Append the leader's entries if the log matches at ``previous_index``, and reject them otherwise."""
    previous, terms = message.previous_index, message.terms
    if not log.has(previous, message.previous_term):
        hint = log.hint(previous, message.previous_term, commit)
        return AppendResponse(log.term, previous, False, hint, log.term_at(hint), log.learner), commit, log.state_lsn
    log.append_from_leader(previous, terms, message.entries, commit)
    last = previous + len(terms)
    after = max(log.state_lsn, log.append_lsn)
    return AppendResponse(log.term, last, True, 0, 0, log.learner), min(message.commit, last), after
