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

A change goes through the prepare phase even if the proposer's document already contains it, because that document may
be out of date.

A proposer that is preempted by a higher ballot retries after a random backoff. A proposer without a quorum retries
after one second. An acceptor that cannot write to its disk does not vote, and the round continues without it.
Source: Lamport, Paxos Made Simple (2001).
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from random import Random
from typing import NamedTuple, cast

from kvbus.core.backup.advice import SALVAGE_ADVICE
from kvbus.core.topology.document import FIRST_EPOCH, Document, decode_document
from kvbus.core.types import NodeIndex
from kvbus.errors import ClientError, NoQuorum, PeerProtocolError, RequestTimeout

DOCUMENT = 0x30
"""The kind of the frame that announces a chosen document."""
PREPARE, PROMISE, ACCEPT, ACCEPTED = range(0x32, 0x36)
_IDLE = 0
_ANSWER_SECONDS = 1.0
_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_DOUBLINGS = 5
"""The maximum number of times that the backoff doubles while proposers preempt each other."""

Ballot = tuple[int, int]
"""A proposal number, which consists of a counter and the proposer's short id."""
NO_BALLOT: Ballot = (0, 0)


@dataclass(frozen=True, kw_only=True, slots=True)
class PaxosState:
    """A node's durable Paxos state: the newest chosen document and the acceptor state for the next epoch.

    ``voter`` is the name of this state. A data directory that has lost the state starts again under a new name.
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

    ``save`` writes ``kept`` to disk and returns False if it cannot. A vote is sent only after it is written. A chosen
    document is learned even if it cannot be written, so that the node can still propose and announce changes. ``saved``
    is the newest document on disk. The rest of the node acts only on ``saved``, because that document survives a
    restart.
    """

    def __init__(self, me: NodeIndex, kept: PaxosState, save: Callable[[PaxosState], bool], rng: Random) -> None:
        self.kept = kept
        self.saved = kept.document
        self.changes: list[Change] = []
        self._me = me
        self._save = save
        self._rng = rng
        self._phase = _IDLE
        self._ballot = NO_BALLOT
        self._highest_accepted: tuple[Ballot, Document | None] = (NO_BALLOT, None)
        self._proposed: Document | None = None
        self._answers: dict[NodeIndex, str] = {}
        # The voters that could not write their vote in the current phase.
        self._unable: list[NodeIndex] = []
        self._retry_at = 0.0
        self._refusals = 0
        # ``_prepared_for`` is the change for which the current round began. ``_proposed_for`` is the change that was
        # last sent in an accept phase, so acceptors may have accepted it.
        self._prepared_for: Change | None = None
        self._proposed_for: Change | None = None
        self._proposed_under = 0
        # The messages that this node has sent to itself.
        self._loopback: deque[bytes] = deque()

    def receive(self, sender: NodeIndex, frame: bytes, now: float, send: Send) -> None:
        """Handle a Paxos message from another node.

        Raises:
            PeerProtocolError: The message is malformed.
        """
        try:
            self._handle(sender, frame, now, send)
            while self._loopback:
                self._handle(self._me, self._loopback.popleft(), now, send)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise PeerProtocolError(f"invalid topology message: {error!r}") from error

    def learn(self, document: Document) -> None:
        """Adopt a decided document if it is newer, and try to write it to disk."""
        if document.epoch > self.kept.document.epoch:
            self.kept = PaxosState(document=document, voter=self.kept.voter)
            self._phase, self._retry_at, self._refusals = _IDLE, 0.0, 0
            self.catch_up()

    def catch_up(self) -> None:
        """Write the newest document to disk if an earlier attempt failed."""
        if self.saved is not self.kept.document:
            self._persist(self.kept)

    def poll(self, now: float, send: Send) -> float:
        """Time out expired changes, start a round if one is due, and return the latest time for the next call."""
        for change in [each for each in self.changes if now >= each.deadline]:
            self.changes.remove(change)
            change.done(self._deadline_error(change))
        if now >= self._retry_at:
            self._phase = _IDLE
            if self._next_proposal() is None:
                return min((change.deadline for change in self.changes), default=inf)
            self._ballot = (max(self._ballot[0], self.kept.promised[0]) + 1, self._me)
            self._highest_accepted, self._retry_at = (NO_BALLOT, None), now + _ANSWER_SECONDS
            self._prepared_for = self.changes[0]
            self._broadcast(PREPARE, {}, send)
            while self._loopback:
                self._handle(self._me, self._loopback.popleft(), now, send)
        return min(self._retry_at, *(change.deadline for change in self.changes)) if self.changes else inf

    def _handle(self, sender: NodeIndex, frame: bytes, now: float, send: Send) -> None:
        kind, fields = frame[0], cast("dict[str, object]", json.loads(frame[1:]))
        following = self.kept.document.epoch + 1
        if fields["epoch"] != following:
            if cast("int", fields["epoch"]) < following:
                send(sender, announcement_frame(self.kept.document))
            return
        ballot = _ballot(fields["ballot"])
        if kind == PREPARE:
            is_promised = ballot > self.kept.promised and self._persist(replace(self.kept, promised=ballot))
            self._respond(PROMISE, sender, ballot, is_promised, send)
        elif kind == ACCEPT:
            value = _document(fields["document"])
            is_accepted = ballot >= self.kept.promised and self._persist(
                replace(self.kept, promised=ballot, accepted=ballot, value=value)
            )
            self._respond(ACCEPTED, sender, ballot, is_accepted, send)
        elif kind == self._phase and ballot == self._ballot:
            self._handle_response(sender, fields, now, send)

    def _respond(self, kind: int, sender: NodeIndex, ballot: Ballot, is_granted: bool, send: Send) -> None:
        kept = self.kept
        fields: dict[str, object] = {
            "ballot": ballot, "given": is_granted, "promised": kept.promised, "voter": kept.voter,
        }  # fmt: skip
        if kind == PROMISE and kept.value is not None:
            fields |= {"accepted": kept.accepted, "document": json.loads(kept.value.encode())}
        self._send(kind, sender, fields, send)

    def _handle_response(self, sender: NodeIndex, fields: Mapping[str, object], now: float, send: Send) -> None:
        promised = _ballot(fields["promised"])
        if fields["given"]:
            self._answers[sender] = str(fields["voter"])
        elif promised > self._ballot:
            # The next ballot must be higher than the one that preempted this round.
            self._ballot = max(self._ballot, (promised[0], self._me))
            self._phase, self._refusals = _IDLE, min(self._refusals + 1, _MAX_BACKOFF_DOUBLINGS)
            self._retry_at = now + self._rng.uniform(0.1, 1) * _BACKOFF_SECONDS * 2**self._refusals
            return
        elif self._phase == PROMISE and promised == self._ballot:
            # The voter received the PREPARE twice.
            return
        else:
            self._unable.append(sender)
        if "document" in fields:
            found = _ballot(fields["accepted"]), _document(fields["document"])
            self._highest_accepted = max(self._highest_accepted, found, key=lambda each: each[0])
        if self._phase == PROMISE:
            self._proposed = self._highest_accepted[1] or self._with_voters(self._next_proposal())
        if not self.kept.document.is_decided_by(self._answers, self._proposed, self._unable):
            return
        if self._phase == ACCEPTED and self._proposed is not None:
            self.learn(self._proposed)
            return
        if self._proposed is None or self._proposed is self.kept.document:
            self._phase, self._retry_at = _IDLE, now
            if self._proposed is not None and self.changes[0] is self._prepared_for:
                # No newer document was decided before this round, so the change is in effect.
                self._complete_change(self.kept.document)
            return
        if self._highest_accepted[1] is None:
            self._proposed_for, self._proposed_under = self.changes[0], self.kept.document.epoch
        self._broadcast(ACCEPT, {"document": json.loads(self._proposed.encode())}, send)

    def _next_proposal(self) -> Document | None:
        """Return the document that the first pending change produces.

        Pending changes that are invalid or already in effect are completed here, without a proposal.

        The result is the current document if the acceptors have yet to confirm that the change is in effect.
        """
        while self.changes:
            change, document = self.changes[0], self.kept.document
            try:
                after = change.apply(document)
            except ClientError as error:
                if change is self._proposed_for and self._proposed_under == document.epoch:
                    message = f"voters may have accepted the change, so it may still take place, but now {error}"
                    self._complete_change(RequestTimeout(message, details={"cause": "no majority"}))
                else:
                    self._complete_change(error)
                continue
            if after is not document or self._needs_confirmation(change):
                return after
            self._complete_change(document)
        return None

    def _needs_confirmation(self, change: Change) -> bool:
        """Return whether the acceptors must confirm a client's change that seems to be in effect already.

        The change might only seem to be in effect because this node has missed a newer document.
        """
        # The cluster's first change needs the vote of every member that can write to its disk. If this node has not
        # voted, that change has not been decided, so the node cannot have missed a document.
        is_unchanged = self.kept.document.epoch == FIRST_EPOCH and self.kept.value is None
        return change.deadline < inf and change is not self._proposed_for and not is_unchanged

    def _with_voters(self, after: Document | None) -> Document | None:
        """Register the responders' voter names in the first change, so that later changes need only a majority."""
        if after is None or after is self.kept.document or self.kept.document.epoch > FIRST_EPOCH:
            return after
        named = enumerate(after.entries)
        entries = (replace(each, voter=each.voter or self._answers.get(NodeIndex(node), "")) for node, each in named)
        return replace(after, entries=tuple(entries))

    def _complete_change(self, outcome: Document | ClientError) -> None:
        self.changes.pop(0).done(outcome)

    def _deadline_error(self, change: Change) -> ClientError:
        document = self.kept.document
        absent = [node for node in document.voters() if node not in self._answers]
        silent = [document.entries[node].member.name for node in absent if node not in self._unable]
        unable = [document.entries[node].member.name for node in absent if node in self._unable]
        needed, fix = "a majority", ""
        if document.epoch == 1:
            needed, fix = "all members, as it is the first one", " (start it, or upgrade it)"
            if len(silent) > 1 and 2 * len(silent) >= len(document.voters()):
                fix = " (too many to force-remove: start or upgrade them, with empty data directories if necessary)"
            elif len(silent) > 1:
                fix = f" (start or upgrade them, or force-remove them together: kvbus leave {','.join(silent)} --lost)"
        causes = [f"{', '.join(silent) or 'nobody'} did not answer{fix}"] if silent or not unable else []
        if unable:
            causes.append(f"{', '.join(unable)} could not write topology.json (free disk space there)")
        message = f"a membership change needs {needed}, and {' and '.join(causes)}"
        advice = f"; {SALVAGE_ADVICE}" if 2 * len(silent) >= len(document.voters()) else ""
        if change is self._proposed_for:
            return RequestTimeout(f"{message}; it may still take place{advice}", details={"cause": "no majority"})
        details = {"required": len(document.voters()) // 2 + 1, "alive": len(self._answers)}
        return NoQuorum(f"{message}; nothing was changed{advice}", details=details)

    def _broadcast(self, kind: int, fields: Mapping[str, object], send: Send) -> None:
        self._phase, self._answers, self._unable = PROMISE if kind == PREPARE else ACCEPTED, {}, []
        for node in self.kept.document.voters():
            if kind == PREPARE and node != self._me:
                # An acceptor votes only on the successor of its own document, so send it the current document first.
                send(node, announcement_frame(self.kept.document))
            self._send(kind, node, {"ballot": self._ballot, **fields}, send)

    def _send(self, kind: int, to: NodeIndex, fields: Mapping[str, object], send: Send) -> None:
        frame = bytes([kind]) + json.dumps({"epoch": self.kept.document.epoch + 1, **fields}).encode()
        if to == self._me:
            self._loopback.append(frame)
        else:
            send(to, frame)

    def _persist(self, kept: PaxosState) -> bool:
        if not self._save(kept):
            return False
        self.kept, self.saved = kept, kept.document
        return True


def announcement_frame(document: Document) -> bytes:
    """Return the frame that announces a chosen document."""
    return bytes([DOCUMENT]) + document.encode()


def _ballot(value: object) -> Ballot:
    count, node = cast("tuple[int, int]", value)
    return count, node


def _document(value: object) -> Document:
    return decode_document(json.dumps(value).encode())
