"""The messages between the replicas of a Raft group. Every message carries a term.

The ``learner_generation`` of a response is 0 if the sender is a voter. Otherwise it is a number that increases each
time that the sender loses its state. See :mod:`.quorum`.
"""

from typing import NamedTuple

from kvbus.core.types import Lsn, NodeIndex

IMMEDIATELY = Lsn(0)
"""The LSN of a message that need not wait for an fsync."""


class RequestVote(NamedTuple):
    """A request for a vote in ``term``.

    Attributes:
        is_pre_vote: This is a pre-vote, which changes no state on the receiver.
        is_leader_transfer: The election is part of a leader transfer, so voters need not wait for an election timeout.
    """

    term: int
    last_index: int
    last_term: int
    is_pre_vote: bool = False
    is_leader_transfer: bool = False


class VoteResponse(NamedTuple):
    """The response to RequestVote. ``term`` is the requested term if the vote is granted, else the sender's term."""

    term: int
    is_granted: bool
    is_pre_vote: bool
    learner_generation: int = 0


class AppendEntries(NamedTuple):
    """The entries that follow ``previous_index``. A message without entries only checks that the logs match there."""

    term: int
    previous_index: int
    previous_term: int
    terms: tuple[int, ...]
    entries: tuple[bytes, ...]
    commit: int


class AppendResponse(NamedTuple):
    """The response to AppendEntries.

    If the append was accepted, the follower's log durably matches the leader's up to ``log_index``. If it was rejected,
    ``log_index`` is the index at which the consistency check failed. ``hint_index`` is then the highest index that
    could match, and ``hint_term`` is the term of the follower's entry at that index.
    """

    term: int
    log_index: int
    is_accepted: bool
    hint_index: int = 0
    hint_term: int = 0
    learner_generation: int = 0


class Heartbeat(NamedTuple):
    """The leader's heartbeat.

    Attributes:
        round: The number of the heartbeat round within this term.
        trim_index: The follower may trim its log up to this index, because no replica needs those entries.
        promoted_learner_id: If the heartbeat promotes a learner to a voter, the id that the learner reported.
            Otherwise 0.
    """

    term: int
    round: int
    commit: int
    trim_index: int
    promoted_learner_id: int = 0


class HeartbeatResponse(NamedTuple):
    """An acknowledgement that the sender recognized the leader of ``term`` in heartbeat round ``round``."""

    term: int
    round: int
    learner_generation: int = 0


class TimeoutNow(NamedTuple):
    """The leader's request that the target of a leader transfer start an election immediately."""

    term: int


class CommittedEntry(NamedTuple):
    """The last entry that a rolled-back replica knows to be committed. ``checksum`` is 0 if it has been trimmed."""

    term: int
    log_index: int
    checksum: int


type Message = (
    RequestVote | VoteResponse | AppendEntries | AppendResponse | Heartbeat | HeartbeatResponse | TimeoutNow
    | CommittedEntry
)  # fmt: skip


type Outgoing = tuple[int, NodeIndex, Message, Lsn]
"""A group, a receiver, a message, and the LSN up to which the commit log must be durable before the message is sent."""


class Output:
    """The output of all Raft groups of a node during one step. It corresponds to ``Ready`` in etcd.

    Attributes:
        groups_to_apply: The groups that have more entries to apply.
        needs_snapshot: A (group, follower) pair for each follower that needs a snapshot.
        ready_reads: The tokens of the reads that can now be served from the applied state.
        dropped_reads: The tokens of the reads that this node can no longer serve.
        leader_changes: The number of leader changes that all groups have seen, including groups that have moved away.
    """

    __slots__ = ("dropped_reads", "groups_to_apply", "leader_changes", "messages", "needs_snapshot", "ready_reads")

    def __init__(self) -> None:
        self.messages: list[Outgoing] = []
        self.groups_to_apply: dict[int, None] = {}
        self.needs_snapshot: dict[tuple[int, NodeIndex], None] = {}
        self.ready_reads: list[object] = []
        self.dropped_reads: list[object] = []
        self.leader_changes = 0
