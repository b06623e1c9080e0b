"""A node's part in who is a member: it learns documents, tells them, and says when it has taken or given its share.

Whatever a node has to do for a change follows from the newest document and from what it holds, so it goes on after any
interruption. Its own wishes: to be known by the memory that its votes come from, to own what it has copied, to end
moves that it has finished, and to be gone when it was leaving and holds nothing.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from random import Random

from kvbus.core.links import Links
from kvbus.core.membership.gossip import GOSSIP_JOB
from kvbus.core.metrics import Metrics
from kvbus.core.request import Call
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import changes
from kvbus.core.topology.change_requests import Wishes
from kvbus.core.topology.document import Document, decode_document
from kvbus.core.topology.force_remove import QUERY, REPORT, ForceRemoval, decode_report, own_report
from kvbus.core.topology.paxos import (
    ACCEPT,
    ACCEPTED,
    DOCUMENT,
    PREPARE,
    PROMISE,
    Change,
    Kept,
    Paxos,
    telling,
)
from kvbus.core.topology.rebalance_estimate import Pace
from kvbus.core.topology.tables import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ClientError, Overloaded, PeerProtocolError, Unsupported
from kvbus.ports.mode import Mode

KNOWN = 0x31
"""The kind of a frame that says which document its sender has."""
KINDS = frozenset(bytes([kind]) for kind in (DOCUMENT, KNOWN, PREPARE, PROMISE, ACCEPT, ACCEPTED, QUERY, REPORT))
"""How peer frames begin that are about the topology."""
_TELL_AGAIN_SECONDS = 1.0
_DEADLINE_SECONDS = 10.0
_MAX_WAITING_CHANGES = 256
_RETRY_AFTER_MS = 1000
_GATHER_SECONDS = 30.0
"""So long a move waits for others to get as far: each document holds all members up for some syncs."""


class Membership:
    """Keeps ``topology`` at the newest document; ``save`` writes down what a node must never forget.

    ``has_joined`` says that the node got its first document from a member, and not from its configuration.
    """

    def __init__(
        self,
        *,
        me: NodeIndex,
        topology: Topology,
        kept: Kept,
        save: Callable[[Kept], bool],
        rng: Random,
        links: Links,
        modes: Mapping[str, Mode],
        wishes: Wishes,
        metrics: Metrics,
        has_joined: bool = False,
    ) -> None:
        self._has_joined = has_joined
        self._me = me
        self._topology = topology
        self._links = links
        self._modes = modes
        self._wishes = wishes
        self._metrics = metrics
        self._paxos = Paxos(me, kept, save, rng)
        # Which document each peer is known to have.
        self._told: dict[NodeIndex, int] = {}
        self._tell_at = 0.0
        # The epoch of the newest document that this node has sent to all members.
        self._announced = topology.epoch
        self._asked: list[tuple[Call, Document | ClientError]] = []
        self._previews: list[tuple[Call, Callable[[Document], Document | None]]] = []
        self._removals: dict[Call, ForceRemoval] = {}
        self._rng = rng
        self._own_wish = False
        self._progress_at = inf
        self._pace = Pace()
        # When a step is wanted whatever arrives.
        self.due = inf
        # Whether clients are sent to other nodes, as this one is about to be gone.
        self.is_closed = False

    def step(self, tick: Tick, out: Effects) -> None:
        """Take what is about the topology out of the tick; ``tick.is_renewed`` says whether there is a newer one."""
        send = partial(self._send, out)
        for peer, frame in tick.frames:
            if frame[:1] in KINDS:
                self._take(peer, frame, tick.now, out)
        tick.frames = [each for each in tick.frames if each[1][:1] not in KINDS]
        for peer, is_up in tick.links:
            self._told.pop(peer, None)
            if is_up and self._paxos.kept.document.epoch > 1:
                self._tell([peer], out)
        if GOSSIP_JOB in tick.jobs or tick.links:
            self._look(tick.now, out)
        for removal in self._removals.values():
            for peer, _ in tick.links:
                removal.forget(peer)
            removal.poll(tick.now, send)
        self._previews = [each for each in self._previews if not self._answer_preview(*each, out)]
        self.due = self._paxos.proceed(tick.now, send)
        self.due = min([self.due, *(removal.poll_at for removal in self._removals.values())])
        self._follow(tick, out)
        if self.due < inf:
            out.wake(self.due)
        for call, outcome in self._asked:
            if isinstance(outcome, ClientError):
                out.fail(call, outcome)
            else:
                call.fields = {"epoch": outcome.epoch, "document": outcome.encode()}
                out.reply(call)
        self._asked.clear()

    def _answer_preview(self, call: Call, wish: Callable[[Document], Document | None], out: Effects) -> bool:
        """Reply with what a change would move, and return False if that cannot be said yet."""
        try:
            after = wish(self._paxos.kept.document)
        except ClientError as error:
            out.fail(call, error)
        else:
            if after is None:
                return False
            call.fields = {"moving": changes.moving(after)}
            out.reply(call)
        self._removals.pop(call, None)
        return True

    def ask(self, call: Call, fields: Mapping[str, object], now: float) -> None:
        """Take a client's wish to change the members; it is answered when it holds or cannot be.

        Raises:
            ClientError: it is none that can be fulfilled.
        """
        wish = self._wishes.read(call.op, fields)
        if call.op != "admin.keyspace" and (
            fixed := [name for name, mode in self._modes.items() if not getattr(mode, "can_move", False)]
        ):
            raise Unsupported(f"keyspaces of mode {', '.join(fixed)} cannot move to other nodes yet")
        deadline_ms = fields.get("deadline_ms", _DEADLINE_SECONDS * 1000)
        if not isinstance(deadline_ms, int | float) or deadline_ms <= 0:
            raise BadRequest("deadline_ms must be a positive number")
        if len(self._paxos.changes) + len(self._previews) >= _MAX_WAITING_CHANGES:
            raise Overloaded(
                f"{_MAX_WAITING_CHANGES} changes already wait at this node; check that a majority is up, then retry",
                details={"retry_after_ms": _RETRY_AFTER_MS},
            )
        deadline, self.due = now + deadline_ms / 1000, now
        if call.op == "admin.join" and fields.get("preview") is not True and self._must_register_itself(wish):
            self._asked.append((call, self._paxos.kept.document))
            return
        apply: Callable[[Document], Document | None] = wish
        if fields.get("lost") is True and fields.get("force") is not True:
            removal = self._removals[call] = ForceRemoval(
                wish,
                self._topology,
                self._links,
                self._modes,
                query=self._rng.getrandbits(48),
                now=now,
                deadline=deadline,
            )
            apply = removal.apply
        if fields.get("preview") is True:
            self._previews.append((call, apply))
            return
        self._paxos.changes.append(Change(apply, partial(self._done, call), deadline))
        # This node's own wish has no deadline, and may wait for the very member that is to be given up.
        self._paxos.changes.sort(key=lambda change: change.deadline == inf)

    def _must_register_itself(self, join: Callable[[Document], Document]) -> bool:
        """Return whether a join only gives a member a new voter name, and cannot be decided without that member.

        The member then starts with the current document and proposes the change itself. It may have decided documents
        alone before it lost its data directory, so every other member must confirm that it has no newer one.
        """
        document, reachable = self._paxos.kept.document, self._links.reachable()
        absent = [node for node in document.living() if not reachable >> node & 1]
        if len(absent) != 1:
            return False
        try:
            after = join(document)
        except ClientError:
            # The proposal reports the error.
            return False
        node = absent[0]
        if node not in document.voters() or after.entries[node].voter == document.entries[node].voter:
            return False
        if after.entries[node].member != document.entries[node].member:
            return False
        answers = {each: document.entries[each].voter for each in document.living() if each != node}
        is_current = all(self._told.get(each) == document.epoch for each in answers if each != self._me)
        return is_current and not document.is_decided_by(answers, after)

    def _done(self, call: Call, outcome: Document | ClientError) -> None:
        self._removals.pop(call, None)
        self._asked.append((call, outcome))

    def _take(self, peer: NodeIndex, frame: bytes, now: float, out: Effects) -> None:
        try:
            if frame[0] == DOCUMENT:
                document = decode_document(frame[1:])
                self._told[peer] = document.epoch
                self._paxos.learn(document)
                out.send_peer(peer, bytes([KNOWN]) + json.dumps(self._paxos.saved.epoch).encode())
            elif frame[0] == KNOWN:
                self._told[peer] = int(json.loads(frame[1:]))
            elif frame[0] == QUERY:
                self._send(out, peer, own_report(self._topology.epoch, self._modes).encode(int(json.loads(frame[1:]))))
            elif frame[0] == REPORT:
                query, report = decode_report(frame)
                for removal in self._removals.values():
                    if removal.query == query:
                        removal.take(peer, report, now)
            else:
                self._paxos.take(peer, frame, now, partial(self._send, out))
        except (ValueError, KeyError, TypeError, OverflowError, PeerProtocolError) as error:
            out.trace("peer_protocol_error", peer=peer, reason=str(error))
            self._metrics.peer_protocol_errors_total += 1

    def _follow(self, tick: Tick, out: Effects) -> None:
        """Act on the newest saved document, and announce the newest decided one before any frame that depends on it."""
        if self._paxos.saved.epoch > self._topology.epoch:
            self._renew(self._paxos.saved, tick, out)
        if self._paxos.kept.document.epoch > self._announced:
            self._announced = self._paxos.kept.document.epoch
            self._tell_outdated(out)

    def _renew(self, document: Document, tick: Tick, out: Effects) -> None:
        self._topology.renew(self._wishes.with_served_modes(document))
        self._links.grow(len(document.entries))
        self.is_closed = self.is_closed and document.entries[self._me].is_leaving
        tick.is_renewed = out.is_renewed = True
        out.trace("topology", epoch=document.epoch, moves=len(document.moves))
        if document.entries[self._me].is_gone:
            self._links.left()

    def _look(self, now: float, out: Effects) -> None:
        """Wish for what this node is ready for, and tell those again who may not have heard."""
        document = self._paxos.kept.document
        if document.epoch == 1 and not self._has_joined:
            # A node that joined under the first document registers itself, as it stores only later documents.
            return
        if now >= self._tell_at:
            self._tell_at = now + _TELL_AGAIN_SECONDS
            self._paxos.catch_up()
            self._tell_outdated(out)
        if document.epoch > self._topology.epoch:
            # The modes still report their progress under an older document.
            return
        self._pace.note(len(changes.wanted(document, self._me)) - len(self._copied(document)), now)
        if not self._own_wish and (wish := self._own(document, now)) is not None:
            self._own_wish = True
            self._paxos.changes.append(Change(wish, self._fulfilled))

    def _own(self, document: Document, now: float) -> Callable[[Document], Document] | None:
        me, modes, entry = self._me, self._modes.values(), document.entries[self._me]
        if entry.is_gone:
            return None
        if entry.voter != self._paxos.kept.voter:
            return partial(changes.joined, member=entry.member, voter=self._paxos.kept.voter)
        if self._wishes.with_served_modes(document) is not document:
            return self._wishes.restore_modes
        begun = [partition for partition, move in document.moves.items() if move.taker == me]
        over = [partition for partition in begun if all(mode.has_taken(partition) for mode in modes)]
        wanted, ready = changes.wanted(document, me), self._copied(document)
        self._progress_at = min(self._progress_at, now + _GATHER_SECONDS) if over or ready else inf
        if now < self._progress_at:
            over, ready = over if over == begun else [], ready if ready == wanted else []
        if over or ready:
            return partial(changes.progressed, taker=me, over=over, ready=ready)
        if entry.is_leaving and all(mode.holds_nothing() for mode in modes):
            if changes.gone(document, me) is document:
                return None
            # Its links end with its membership, and with them all that it has asked of others for its clients.
            self.is_closed = True
            if not any(mode.pending() for mode in modes):
                return partial(changes.gone, node=me)
        return None

    def stats(self) -> dict[str, int]:
        """Return how far this node is with what it is to own."""
        return {
            "copied_replicas": len(self._copied(self._topology.state)),
            "copying_seconds_left": self._pace.seconds_left,
        }

    def _copied(self, document: Document) -> list[int]:
        """Return the partitions that this node has copied and is yet to take over."""
        wanted = changes.wanted(document, self._me)
        return [partition for partition in wanted if all(mode.has_copied(partition) for mode in self._modes.values())]

    def _fulfilled(self, outcome: Document | ClientError) -> None:
        self._own_wish, self._progress_at = False, inf

    def _tell_outdated(self, out: Effects) -> None:
        document = self._paxos.kept.document
        self._tell([node for node in document.living() if self._told.get(node, 0) < document.epoch], out)

    def _tell(self, nodes: Sequence[NodeIndex], out: Effects) -> None:
        frame = telling(self._wishes.with_served_modes(self._paxos.kept.document))
        for node in nodes:
            self._send(out, node, frame)

    def _send(self, out: Effects, node: NodeIndex, frame: bytes) -> None:
        if node != self._me and self._links.reachable() >> node & 1:
            out.send_peer(node, frame)
