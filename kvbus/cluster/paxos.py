"""Single-decree Paxos for topology documents, with one instance per epoch (version of the document).

The previous document determines the acceptors (``voters``). There is no leader and there are no heartbeats, so no
messages are sent while nothing changes. A node that wants a change proposes it. If a different value is chosen, the
node proposes its change again on top of the new document, until the change is in effect.

=======  =====================================================================================================
phase    ends when
=======  =====================================================================================================
idle     A change is waiting.
prepare  A quorum has promised to reject lower ballots. The proposer then proposes the accepted value with the
         highest ballot in those promises, or its own change if there is none.
accept   A quorum has accepted the value. The document is chosen and is announced to all members.
=======  =====================================================================================================

A change goes through the prepare phase even if the proposer's document already contains it or makes it invalid, because
that document may be out of date. An invalid change is refused after one round, even if that round finds no quorum.

A proposer that is preempted by a higher ballot retries after a random backoff. A proposer without a quorum retries
after one second. An acceptor that cannot write to its disk does not vote, and the round continues without it.

A proposer that is no acceptor, or cannot write to its disk, does not store its ballot and may use it again after a
restart. That is safe because an acceptor promises each ballot only once, and no link repeats a frame to a later start.

The first document registers no voter ids, which show that an acceptor has not lost its votes. For the cluster's first
change, each acceptor therefore reports whether it has *met the founders*: every other member has told it that no change
was in progress, so no vote that it may have lost before then matters. A majority of such acceptors is a quorum. The
first round still waits for all members, and the change registers the id of each member that has responded in any round.

Source: Lamport, Paxos Made Simple (2001).
"""

import json
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from random import Random
from typing import NamedTuple, cast

from kvbus.core.backup.advice import SALVAGE_ADVICE
from kvbus.core.lineage import supersedes
from kvbus.core.quorum import mask_of
from kvbus.core.topology.document import FIRST_EPOCH, Document, decode_document
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ClientError, NoQuorum, PeerProtocolError, RequestTimeout

DOCUMENT = 0x30
"""The kind of the frame that announces a chosen document."""
PREPARE, PROMISE, ACCEPT, ACCEPTED = range(0x32, 0x36)
_IDLE = 0
_ROUND_TIMEOUT_SECONDS, _MAX_ROUND_TIMEOUT_SECONDS = 1.0, 4.0
"""A response after the end of its round doubles the timeout, because a majority may need a voter with a slow link."""
_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_DOUBLINGS = 5
"""The maximum number of times that the backoff doubles while proposers preempt each other."""

Ballot = tuple[int, int]
"""A proposal number, which consists of a counter and the proposer's short id."""
NO_BALLOT: Ballot = (0, 0)


@dataclass(frozen=True, kw_only=True, slots=True)
class PaxosState:
    """A node's durable Paxos state: the newest chosen document and the acceptor state for the next epoch.

    ``voter`` is the id of this state. A data directory that has lost the state starts again under a new id. On a node
    that is no acceptor, ``value`` is the node's proposal to end its decommission, if it has sent one.
    """

    document: Document
    voter: str
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    value: Document | None = None


class Change(NamedTuple):
    """A requested topology change.

    Attributes:
        apply: Returns the next document, or its argument if the change is already in effect. It returns None while it
            cannot decide yet, and later changes then wait.
        done: Is called once, with the document in which the change is in effect or with the error that prevented it.
    """

    apply: Callable[[Document], Document | None]
    done: Callable[[Document | ClientError], object]
    deadline: float = inf


Send = Callable[[NodeIndex, bytes], object]


class Paxos:
    """One node's Paxos roles: acceptor, learner, and proposer of its own ``changes``.

    ``save`` writes ``state`` to disk and returns False if it cannot. A vote is sent only after it is written. A chosen
    document is learned even if it cannot be written, so that the node can still propose and announce changes.
    ``durable_document`` is the newest document on disk. The rest of the node acts only on ``durable_document``, because
    that document survives a restart. ``has_met_founders`` returns whether this acceptor has met the founders, and
    ``lineage`` returns the node's lineage. ``diverged`` returns the members that stay apart with diverged data, each
    with the :meth:`last_vote_epoch` that it has reported, or 0 if it has reported none.
    """

    def __init__(
        self,
        me: NodeIndex,
        state: PaxosState,
        save: Callable[[PaxosState], bool],
        rng: Random,
        has_met_founders: Callable[[], bool] = bool,
        lineage: Callable[[], str] = str,
        diverged: Callable[[], Mapping[NodeIndex, int]] = dict[NodeIndex, int],
    ) -> None:
        self._has_met_founders, self._lineage, self._diverged = has_met_founders, lineage, diverged
        self.state = state
        self.durable_document = state.document
        self.changes: list[Change] = []
        # The epoch of the last document that this node's own proposal has decided.
        self.decided_epoch = 0
        self._me = me
        self._save = save
        self._rng = rng
        self._phase = _IDLE
        self._ballot = NO_BALLOT
        self._highest_accepted: tuple[Ballot, Document | None] = (NO_BALLOT, None)
        self._proposed: Document | None = None
        self._votes: dict[NodeIndex, str] = {}
        # The voters that could not write their vote in the current phase.
        self._write_failures: list[NodeIndex] = []
        # The voters among ``_votes`` that have met the founders.
        self._founding_votes: set[NodeIndex] = set()
        # The latest id that each voter has reported in any round for the first change.
        self._voter_ids: dict[NodeIndex, str] = {}
        self._has_timed_out = False
        self._retry_at = 0.0
        self._preemptions = 0
        self._round_seconds = _ROUND_TIMEOUT_SECONDS
        # ``_prepared_for`` is the change for which the current round began. ``_proposed_for`` is the change that was
        # last sent in an accept phase, so acceptors may have accepted it.
        self._prepared_for: Change | None = None
        self._proposed_for: Change | None = None
        self._proposed_in_epoch = 0
        # The reason why the first change is invalid, while a round checks that the document is up to date.
        self._refusal: BadRequest | None = None
        # The messages that this node has sent to itself.
        self._local_messages: deque[bytes] = deque()

    def is_unchanged(self) -> bool:
        """Return whether this node has the first document, and neither proposes nor has accepted another one."""
        return self.state.document.epoch == FIRST_EPOCH and self.state.value is None and self._phase == _IDLE

    def last_vote_epoch(self) -> int:
        """Return the epoch of the newest document that this node has learned or accepted."""
        return self.state.document.epoch if self.state.value is None else self.state.value.epoch

    def receive(self, sender: NodeIndex, frame: bytes, now: float, send: Send) -> None:
        """Handle a Paxos message from another node.

        Raises:
            PeerProtocolError: The message is malformed.
        """
        try:
            self._handle(sender, frame, now, send)
            while self._local_messages:
                self._handle(self._me, self._local_messages.popleft(), now, send)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise PeerProtocolError(f"invalid topology message: {error!r}") from error

    def learn(self, document: Document) -> None:
        """Adopt a decided document if it is newer, and try to write it to disk."""
        known = self.state.document
        # The rest of the node relies on epochs that only rise, even if the lineage changes.
        if document.epoch > known.epoch and supersedes(document.version, known.version, self._lineage()):
            self.state = PaxosState(document=document, voter=self.state.voter)
            self._phase, self._retry_at, self._preemptions = _IDLE, 0.0, 0
            self._round_seconds = _ROUND_TIMEOUT_SECONDS
            self.retry_save()

    def retry_save(self) -> None:
        """Write the newest document to disk if an earlier attempt failed."""
        if self.durable_document is not self.state.document:
            self._persist(self.state)

    def poll(self, now: float, send: Send) -> float:
        """Time out expired changes, start a round if one is due, and return the latest time for the next call."""
        has_round_timed_out = self._phase != _IDLE and now >= self._retry_at
        self._has_timed_out = bool(self.changes) and (self._has_timed_out or has_round_timed_out)
        if self._refusal and (has_round_timed_out or now >= self.changes[0].deadline):
            self._complete_change(self._refusal)
        for change in [each for each in self.changes if now >= each.deadline]:
            self.changes.remove(change)
            change.done(self._deadline_error(change))
        if now >= self._retry_at:
            self._phase = _IDLE
            if self._next_proposal() is None:
                return min((change.deadline for change in self.changes), default=inf)
            self._ballot = (max(self._ballot[0], self.state.promised[0]) + 1, self._me)
            self._highest_accepted, self._retry_at = (NO_BALLOT, None), now + self._round_seconds
            self._prepared_for = self.changes[0]
            self._broadcast(PREPARE, {}, send)
            while self._local_messages:
                self._handle(self._me, self._local_messages.popleft(), now, send)
        return min(self._retry_at, *(change.deadline for change in self.changes)) if self.changes else inf

    def _handle(self, sender: NodeIndex, frame: bytes, now: float, send: Send) -> None:
        kind, fields = frame[0], cast("dict[str, object]", json.loads(frame[1:]))
        next_epoch = self.state.document.epoch + 1
        if fields["epoch"] != next_epoch:
            if cast("int", fields["epoch"]) < next_epoch and kind in (PREPARE, ACCEPT):
                send(sender, announcement_frame(self.state.document))
            return
        ballot = _ballot(fields["ballot"])
        if kind == PREPARE:
            is_promised = ballot > self.state.promised and self._persist(replace(self.state, promised=ballot))
            self._respond(PROMISE, sender, ballot, is_promised, send)
        elif kind == ACCEPT:
            value = document_of(fields["document"])
            is_accepted = ballot >= self.state.promised and self._persist(
                replace(self.state, promised=ballot, accepted=ballot, value=value)
            )
            self._respond(ACCEPTED, sender, ballot, is_accepted, send)
        elif kind == self._phase and ballot == self._ballot:
            self._handle_response(sender, fields, now, send)
        elif ballot < self._ballot and not self._preemptions:
            self._round_seconds = min(2 * self._round_seconds, _MAX_ROUND_TIMEOUT_SECONDS)

    def _respond(self, kind: int, sender: NodeIndex, ballot: Ballot, is_granted: bool, send: Send) -> None:
        state = self.state
        fields: dict[str, object] = {
            "ballot": ballot, "given": is_granted, "promised": state.promised, "voter": state.voter,
        }  # fmt: skip
        if state.document.epoch == FIRST_EPOCH and self._has_met_founders():
            fields["has_met_founders"] = True
        if kind == PROMISE and state.value is not None:
            fields |= {"accepted": state.accepted, "document": json.loads(state.value.encode())}
        self._send(kind, sender, fields, send)

    def _handle_response(self, sender: NodeIndex, fields: Mapping[str, object], now: float, send: Send) -> None:
        promised = _ballot(fields["promised"])
        if fields["given"]:
            self._votes[sender] = str(fields["voter"])
            if self.state.document.epoch == FIRST_EPOCH:
                self._voter_ids[sender] = self._votes[sender]
            if fields.get("has_met_founders"):
                self._founding_votes.add(sender)
        elif promised > self._ballot:
            # The next ballot must be higher than the one that preempted this round.
            self._ballot = max(self._ballot, (promised[0], self._me))
            self._phase, self._preemptions = _IDLE, min(self._preemptions + 1, _MAX_BACKOFF_DOUBLINGS)
            self._retry_at = now + self._rng.uniform(0.1, 1) * _BACKOFF_SECONDS * 2**self._preemptions
            return
        elif self._phase == PROMISE and promised == self._ballot:
            # The voter received the PREPARE twice.
            return
        else:
            self._write_failures.append(sender)
        if "document" in fields:
            accepted = _ballot(fields["accepted"]), document_of(fields["document"])
            self._highest_accepted = max(self._highest_accepted, accepted, key=lambda each: each[0])
        if self._phase == PROMISE:
            self._proposed = self._highest_accepted[1] or self._with_voter_ids(self._next_proposal())
        if not self._has_quorum():
            return
        if self._phase == ACCEPTED:
            assert self._proposed is not None, "the accept phase begins with a proposal"
            self.decided_epoch = self._proposed.epoch
            self.learn(self._proposed)
            return
        if self._proposed is None or self._proposed is self.state.document:
            self._phase, self._retry_at = _IDLE, now
            if self._proposed is not None and self.changes[0] is self._prepared_for:
                # No newer document was decided before this round, so the change is invalid or in effect.
                self._complete_change(self._refusal or self.state.document)
            return
        if self._highest_accepted[1] is None:
            self.state.document.check_successor(self._proposed)
            if not self._store_departure(self._proposed):
                self._phase = _IDLE
                return
            self._proposed_for, self._proposed_in_epoch = self.changes[0], self.state.document.epoch
        self._broadcast(ACCEPT, {"document": json.loads(self._proposed.encode())}, send)

    def _store_departure(self, proposal: Document) -> bool:
        """Store a proposal by which this node ends its decommission. Return False if the write fails.

        The voters may decide the proposal without this node's knowledge, even after the node has restarted.
        """
        entry = proposal.entries[self._me]
        if not (entry.is_leaving and entry.is_gone) or self._me in self.state.document.voters():
            return True
        return self._persist(replace(self.state, promised=self._ballot, accepted=self._ballot, value=proposal))

    def _has_founding_quorum(self) -> bool:
        return self._has_timed_out and 2 * len(self._founding_votes) > len(self.state.document.voters())

    def _has_quorum(self) -> bool:
        document = self.state.document
        if self._has_founding_quorum():
            return True
        # A diverged voter never votes again, but it may be the only one that remembers a chosen document.
        abstainers = mask_of([node for node, epoch in self._diverged().items() if 0 < epoch <= document.epoch])
        return document.is_decided_by(self._votes, self._proposed, self._write_failures, abstainers)

    def _next_proposal(self) -> Document | None:
        """Return the document that the first pending change produces.

        Pending changes that are invalid or already in effect are completed here, without a proposal.

        The result is the current document if the acceptors have yet to confirm that it is up to date.
        """
        self._refusal = None
        while self.changes:
            change, document = self.changes[0], self.state.document
            try:
                after = change.apply(document)
            except ClientError as error:
                if change is self._proposed_for and self._proposed_in_epoch == document.epoch:
                    message = f"voters may have accepted the change, so it may still take place, but now {error}"
                    self._complete_change(RequestTimeout(message, details={"cause": "no majority"}))
                elif isinstance(error, BadRequest) and self._needs_confirmation(change):
                    self._refusal = error
                    return document
                else:
                    self._complete_change(error)
                continue
            if after is not document or self._needs_confirmation(change):
                return after
            self._complete_change(document)
        return None

    def _needs_confirmation(self, change: Change) -> bool:
        """Return whether the acceptors must confirm a client's change that seems to be invalid or in effect already.

        The change might only seem so because this node has missed a newer document.
        """
        # Until the founders have met, the first change needs the vote of every member that can write to its disk. If
        # this node has not voted, that change has not been decided, so the node cannot have missed a document.
        is_current = self._needs_all_members() and self.state.value is None
        return change.deadline < inf and change is not self._proposed_for and not is_current

    def _needs_all_members(self) -> bool:
        return self.state.document.epoch == FIRST_EPOCH and not self._has_met_founders()

    def _with_voter_ids(self, after: Document | None) -> Document | None:
        """Register the responders' voter ids in the first change, so that later changes need only a majority."""
        if after is None or after is self.state.document or self.state.document.epoch > FIRST_EPOCH:
            return after
        # Unless the founders are a quorum, a new id for a silent voter would let the round end without that voter.
        ids = self._voter_ids if self._has_founding_quorum() else self._votes
        members = enumerate(after.entries)
        entries = (replace(each, voter=each.voter or ids.get(NodeIndex(node), "")) for node, each in members)
        return replace(after, entries=tuple(entries))

    def _complete_change(self, outcome: Document | ClientError) -> None:
        self._refusal = None
        self.changes.pop(0).done(outcome)

    def _deadline_error(self, change: Change) -> ClientError:
        document = self.state.document
        missing = [node for node in document.voters() if node not in self._votes]
        silent = [document.entries[node].member.name for node in missing if node not in self._write_failures]
        write_failures = [document.entries[node].member.name for node in missing if node in self._write_failures]
        needed, fix = "a majority", ""
        if self._needs_all_members() or (document.epoch == FIRST_EPOCH and 2 * len(missing) < len(document.voters())):
            needed, fix = "all members, as it is the first one", " (start it)"
            if len(silent) > 1 and 2 * len(silent) >= len(document.voters()):
                fix = " (too many to force-remove: start them, with empty data directories if necessary)"
            elif len(silent) > 1:
                fix = f" (start them, or force-remove them together: kvbus leave {','.join(silent)} --lost)"
        causes = [f"{', '.join(silent) or 'nobody'} did not answer{fix}"] if silent or not write_failures else []
        if write_failures:
            causes.append(f"{', '.join(write_failures)} could not write topology.json (free disk space there)")
        message = f"a membership change needs {needed}, and {' and '.join(causes)}"
        advice = f"; {SALVAGE_ADVICE}" if 2 * len(silent) >= len(document.voters()) else ""
        if change is self._proposed_for:
            return RequestTimeout(f"{message}; it may still take place{advice}", details={"cause": "no majority"})
        details = {"required": len(document.voters()) // 2 + 1, "alive": len(self._votes)}
        return NoQuorum(f"{message}; nothing was changed{advice}", details=details)

    def _broadcast(self, kind: int, fields: Mapping[str, object], send: Send) -> None:
        self._phase, self._votes, self._write_failures = PROMISE if kind == PREPARE else ACCEPTED, {}, []
        self._founding_votes.clear()
        for node in self.state.document.voters():
            self._send(kind, node, {"ballot": self._ballot, **fields}, send)

    def _send(self, kind: int, to: NodeIndex, fields: Mapping[str, object], send: Send) -> None:
        frame = bytes([kind]) + json.dumps({"epoch": self.state.document.epoch + 1, **fields}).encode()
        if to == self._me:
            self._local_messages.append(frame)
        else:
            send(to, frame)

    def _persist(self, state: PaxosState) -> bool:
        assert state.voter == self.state.voter, "the voter id is fixed while the process runs"
        assert state.document is self.state.document, "only learn() changes the chosen document"
        assert state.document.epoch >= self.durable_document.epoch, "the stored document never gets older"
        assert state.promised >= self.state.promised, "an acceptor never takes back a promise"
        if not self._save(state):
            return False
        self.state, self.durable_document = state, state.document
        return True


def announcement_frame(document: Document) -> bytes:
    return bytes([DOCUMENT]) + document.encode()


def _ballot(value: object) -> Ballot:
    count, node = cast("tuple[int, int]", value)
    return count, node


def document_of(value: object) -> Document:
    """Decode a document that is a member of a JSON object."""
    return decode_document(json.dumps(value).encode())
