"""Mutants of Raft and the CP mode."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvbus.consensus import quorum
from kvbus.consensus.group import Group
from kvbus.consensus.leader import LeaderState
from kvbus.consensus.messages import AppendResponse, HeartbeatResponse, Message, Output, VoteResponse
from kvbus.core.types import Lsn, NodeIndex
from kvbus.identity.readiness import Readiness
from kvbus.torture.plan import SWARM
from kvbus_modes.cp.raft import entries, snapshots
from kvbus_modes.cp.replicas import Replicas
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.forward_server import ForwardServer
from kvbus_modes.cp.requests.read_index_reads import ReadIndexReads
from tests.mutants.planting import Mutant, replace_function, replace_method

_AT_ONCE = Lsn(0)
_PROMISES = ("linearizable", "revisions grow", "leaders", "convergence", "availability")
_REPLACED = (*_PROMISES, "machine")
"""If a committed entry is replaced, the state machine detects this itself and stops."""
_FAULTS = "tests/sim/cp/test_raft_faults.py"


def _send_at_once(kind: type[Message]) -> Callable[[], None]:
    def plant() -> None:
        original = Group._send

        def send(self: Group, out: Output, peer: NodeIndex, message: Message, after: Lsn = _AT_ONCE) -> None:
            original(self, out, peer, message, _AT_ONCE if isinstance(message, kind) else after)

        replace_method(Group, "_send", send)

    return plant


def reads_unconfirmed() -> None:
    """A leader serves reads without confirming that it is still the leader."""

    def pop_confirmed_reads(self: LeaderState) -> list[object]:
        return self.drain_reads()

    replace_method(LeaderState, "pop_confirmed_reads", pop_confirmed_reads)


def follower_reads_behind() -> None:
    """A follower serves gets from its applied state and ignores the leader's commit index."""
    original = ReadIndexReads._read_index
    replace_method(ReadIndexReads, "_read_index", lambda *given: min(original(*given), 1))


def any_term_confirms() -> None:
    """A replica in a different term confirms a get."""
    original = ReadIndexReads._read_index

    def read_index(self: ReadIndexReads, number: int, term: int, commit: int) -> int:
        return original(self, number, self._replicas.groups[number].log.term, commit)

    replace_method(ReadIndexReads, "_read_index", read_index)


def any_answer_confirms() -> None:
    """A response to an earlier heartbeat confirms a read that was requested later."""
    original = Group._handle_response

    def take_answer(self: Group, leader_state: LeaderState, peer: NodeIndex, message: Any, *given: Any) -> None:
        if isinstance(message, HeartbeatResponse):
            message = message._replace(round=leader_state.round)
        original(self, leader_state, peer, message, *given)

    replace_method(Group, "_handle_response", take_answer)


def read_before_own_commit() -> None:
    """A new leader serves reads before it has committed an entry of its own term."""
    original = Group._advance_commit_and_reads

    def tally(self: Group, out: Output) -> None:
        leader_state = self.leader_state
        if leader_state is not None and (tokens := leader_state.pop_confirmed_reads()):
            self.confirmed_reads.append((self.commit_index, tokens))
            self.release_reads(out)
        original(self, out)

    replace_method(Group, "_advance_commit_and_reads", tally)


def one_copy_is_enough() -> None:
    """An entry counts as committed as soon as it is durable on the leader."""

    def committed(self: LeaderState) -> int:
        return self._log.durable_index if self._log.durable_index >= self.noop_index else 0

    replace_method(LeaderState, "quorum_commit_index", committed)


def learners_count() -> None:
    """A learner, which may have lost its state, votes and acknowledges entries like a voter."""
    original = quorum.quorum_value

    def reached(values: Any, learners: Any, abstainers: Any = ()) -> Any:
        return original(values, [False] * len(values), abstainers)

    replace_function(original, reached)
    add_vote = quorum.VoteTally.add_vote
    replace_method(quorum.VoteTally, "add_vote", lambda self, member, _, *rest: add_vote(self, member, False, *rest))


def emptied_replica_votes() -> None:
    """A node without Raft logs assumes that it has never voted, even if its data directory was emptied."""
    original = Replicas.start

    def start(self: Replicas, now: float) -> None:
        if not self._log.groups():
            self._context = replace(self._context, unused_in_epoch=self._context.topology.epoch)
            self._demote_to_learner = lambda group_id: True
        original(self, now)

    replace_method(Replicas, "start", start)


def voter_id_unchecked() -> None:
    """A node that learns of the first CP keyspace trusts its data directory unless a peer has demanded a rebuild."""

    def record_document(self: Readiness, document: object, voter: str) -> None:
        self.same_directory_since = 0 if self.is_rebuilding else self._topology.epoch

    replace_method(Readiness, "record_document", record_document)


def cas_unchecked() -> None:
    """A cas writes regardless of the current revision."""
    original = entries.decode

    def decode(entry: bytes) -> entries.Change:
        change = original(entry)
        return change._replace(expected=[None] * len(change.keys))

    replace_function(original, decode)


def write_repeated() -> None:
    """A forwarded write is sent to the next leader after the link to the previous leader is lost."""
    original = Dispatcher.links_lost

    def links_lost(self: Dispatcher, peers: Any, now: float, out: Any) -> None:
        for batch, request in list(self._forwarded.items()):
            if request.peer in peers and request.request_id in self.in_flight:
                del self._forwarded[batch]
                self._dispatch(request, now, out)
        original(self, peers, now, out)

    replace_method(Dispatcher, "links_lost", links_lost)


def forwarded_twice() -> None:
    """A forwarded write that arrives twice is applied twice."""
    original = ForwardServer.serve

    def serve_forward(self: ForwardServer, *given: Any) -> None:
        self._forward_deduplicator._windows.clear()
        original(self, *given)

    replace_method(ForwardServer, "serve", serve_forward)


def snapshot_taken_again() -> None:
    """A replica installs a snapshot although its log already extends beyond the snapshot."""
    replace_function(snapshots._covers_snapshot, lambda group, position, last_term: False)


MUTANTS = [
    Mutant(
        "cp-reads-unconfirmed", "a deposed leader serves reads", reads_unconfirmed,
        test="tests/sim/torture/test_cp_campaign.py::test_deposed_leader_with_a_slow_clock_serves_no_stale_read",
    ),
    Mutant("cp-follower-reads-behind", "a follower serves stale reads", follower_reads_behind, _PROMISES, "cp"),
    Mutant(
        "cp-any-term-confirms", "a replica in a later term confirms a get", any_term_confirms,
        test="tests/sim/cp/test_cp_fast_paths.py::test_replica_that_may_be_in_a_later_term_confirms_no_read",
    ),
    Mutant("cp-one-copy-is-enough", "the leader commits without a majority", one_copy_is_enough, _REPLACED, "cp"),
    Mutant("cp-cas-unchecked", "a cas ignores the revision", cas_unchecked, _PROMISES, "cp"),
    Mutant("cp-write-repeated", "a write with an unknown outcome is retried", write_repeated, _PROMISES, "cp"),
    Mutant("cp-forwarded-twice", "a duplicate forwarded write is applied again", forwarded_twice, _PROMISES, "cp"),
    Mutant(
        "raft-snapshot-taken-again", "a duplicate snapshot discards newer entries", snapshot_taken_again,
        test="tests/unit/consensus/test_raft_snapshots.py::test_repeated_snapshot_discards_no_entries",
    ),
    Mutant(
        "raft-learners-count", "two emptied replicas elect a leader", learners_count,
        test="tests/sim/cp/test_cp_rebuild.py::test_two_replaced_disks_form_no_majority_while_the_third_node_is_down",
    ),
    Mutant(
        "raft-emptied-replica-votes", "an emptied replica starts as a voter", emptied_replica_votes, _REPLACED,
        theme=SWARM,
    ),
    Mutant(
        "raft-voter-id-unchecked", "a restored directory starts new replicas as voters", voter_id_unchecked,
        test="tests/sim/keyspaces/test_first_cp_keyspace.py"
        "::test_directory_from_before_the_keyspace_does_not_vote_a_write_away",
    ),
    Mutant(
        "raft-vote-not-durable", "a vote is sent before it is durable", _send_at_once(VoteResponse),
        test=f"{_FAULTS}::test_power_failures_during_elections_give_no_term_two_leaders",
    ),
    Mutant(
        "raft-entries-not-durable", "entries are acknowledged before they are durable", _send_at_once(AppendResponse),
        test="tests/sim/cp/test_raft.py::test_all_replicas_apply_one_history_under_random_faults",
    ),
    Mutant(
        "raft-any-answer-confirms", "late heartbeat responses confirm reads", any_answer_confirms,
        test=f"{_FAULTS}::test_late_and_duplicate_heartbeat_responses_confirm_no_read",
    ),
    Mutant(
        "raft-read-before-own-commit", "a new leader reads before its first commit", read_before_own_commit,
        test=f"{_FAULTS}::test_reads_right_after_an_election_see_all_committed_entries",
    ),
]  # fmt: skip
