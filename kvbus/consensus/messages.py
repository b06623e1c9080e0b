"""What the replicas of a Raft group say to each other. Every message carries its sender's term.

``learner`` in an answer is 0 where its sender is a voter, else a number that grows with each loss: see :mod:`.quorum`.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from kvbus.core.types import Lsn, NodeIndex

AT_ONCE = Lsn(0)


class Vote(NamedTuple):
    """Asks for a vote in ``term``. ``is_trial`` (PreVote): would you give it? Nothing changes by asking.

    ``is_handover``: the leader itself has named the candidate, so that nobody need wait for its silence.
    """

    term: int
    last_index: int
    last_term: int
    is_trial: bool = False
    is_handover: bool = False


class VoteAnswer(NamedTuple):
    """``term`` is the one that was asked about where the vote is given, else the sender's own."""

    term: int
    is_given: bool
    is_trial: bool
    learner: int = 0


class Append(NamedTuple):
    """Entries after ``previous_index``; none of them asks whether the follower has that one."""

    term: int
    previous_index: int
    previous_term: int
    terms: tuple[int, ...]
    entries: tuple[bytes, ...]
    commit: int


class AppendAnswer(NamedTuple):
    """Where accepted: the log is the leader's up to ``at``, durably. Else ``at`` was asked about and is not so.

    ``hint`` is then where it may be so: no later index can. ``hint_term`` is the term of the entry there.
    """

    term: int
    at: int
    is_accepted: bool
    hint: int = 0
    hint_term: int = 0
    learner: int = 0


class Heartbeat(NamedTuple):
    """``round`` numbers the leader's rounds in its term, ``dispensable`` ends the entries that no replica needs.

    ``admitted`` is the start of a learner that is a voter from now on, 0 for none.
    """

    term: int
    round: int
    commit: int
    dispensable: int
    admitted: int = 0


class HeartbeatAnswer(NamedTuple):
    """Confirms the leader of ``term`` for ``round``."""

    term: int
    round: int
    learner: int = 0


class TakeOver(NamedTuple):
    """The leader asks the receiver to stand for election at once."""

    term: int


Message: TypeAlias = Vote | VoteAnswer | Append | AppendAnswer | Heartbeat | HeartbeatAnswer | TakeOver


class Outgoing(NamedTuple):
    """``message`` may leave when all up to ``after`` is durable; at once where that is 0."""

    group: int
    peer: NodeIndex
    message: Message
    after: Lsn


class Output:
    """What the groups of a node want done, collected in one step.

    ``advanced`` names the groups of which more entries can be applied. ``reads`` holds the tokens of reads that may be
    answered from what is applied, ``lost_reads`` those that this node cannot answer any more. ``lacking`` has groups
    with followers that need a snapshot.
    """

    __slots__ = ("advanced", "lacking", "lost_reads", "messages", "reads")

    def __init__(self) -> None:
        self.messages: list[Outgoing] = []
        self.advanced: dict[int, None] = {}
        self.lacking: dict[tuple[int, NodeIndex], None] = {}
        self.reads: list[object] = []
        self.lost_reads: list[object] = []
