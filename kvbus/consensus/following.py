"""What a follower makes of its leader's word: its log becomes the leader's, and it says how far that is so."""

from __future__ import annotations

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import Append, AppendAnswer, Heartbeat, HeartbeatAnswer
from kvbus.core.types import Lsn, NodeIndex


def answered(
    log: GroupLog, leader: NodeIndex, message: Append | Heartbeat, commit: int
) -> tuple[AppendAnswer | HeartbeatAnswer, int, Lsn]:
    """Take the leader's message; ``commit`` is what this replica knows to be committed.

    Returns the answer, what is committed here by the leader's word, and what must be durable before the answer leaves.

    Raises:
        ReadOnly: the disk is full; nothing changed.
    """
    if isinstance(message, Append):
        return _take_entries(log, message, commit)
    if message.admitted and message.admitted == log.learner:
        if not log.vote:
            # It may have voted for another one in this term, and forgotten that.
            log.save(message.term, leader + 1)
        log.admit()
    # The leader may still count on the log that a learner has lost. A restored log can differ below that index.
    confirmed = 0 if log.learner else message.commit
    return HeartbeatAnswer(message.term, message.round, log.learner), confirmed, log.state_lsn


def _take_entries(log: GroupLog, message: Append, commit: int) -> tuple[AppendAnswer, int, Lsn]:
    """Make the log the leader's from ``previous_index`` on, if it is so up to there."""
    previous, terms = message.previous_index, message.terms
    if not log.has(previous, message.previous_term):
        hint = log.hint(previous, message.previous_term, commit)
        return AppendAnswer(log.term, previous, False, hint, log.term_at(hint), log.learner), commit, log.state_lsn
    log.take(previous, terms, message.entries, commit)
    last = previous + len(terms)
    after = max(log.state_lsn, log.append_lsn)
    return AppendAnswer(log.term, last, True, 0, 0, log.learner), min(message.commit, last), after
