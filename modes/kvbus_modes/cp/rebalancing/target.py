"""The target side of CP rebalancing, which receives a replica's term, vote, log and data from the source node.

The replica continues on this node as if its disk had been moved here. A transfer has two phases:

- Copying. This phase is complete when this node has nearly all entries and the source is not the leader. The topology
  may then name this node as the owner.
- Takeover. This phase is complete when the stopped source has nothing more to send, and its term and vote are durable
  here. The replica then joins its group, as if the source had only been silent for a while.

No quorum changes size, and no other member has to help, so a bare majority is sufficient. If the source is corrupt or
empty, another owner supplies the committed data. The term and the vote come only from the source.

A replica has *lost votes* if its on-disk record of the votes that it cast is missing or out of date. Such a replica
joins its group as a *learner* (see :mod:`kvbus.consensus.quorum`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from math import inf

from kvbus.consensus.log import GroupLog
from kvbus.core.links import Links
from kvbus.core.tick import Effects
from kvbus.core.types import Epoch, Lsn, NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Engine
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.log_budget import keep_within_budget
from kvbus_modes.cp.raft.snapshots import PART_SLICES, Snapshots, read_part
from kvbus_modes.cp.rebalancing.frames import FINAL, LEADS, LOST_VOTES, MORE, TransferRequest, read_entries

_RETRY_SECONDS = 1.0
"""How long the target waits for a response before it retries."""
_POLL_SECONDS = 0.1


class IncomingReplica:
    """The state of one replica that is being transferred to this node.

    Attributes:
        place: The topology epoch of the move, or 0 until the topology names this node as the owner.
        previous_owner: The node that the replica moves away from.
        source: The node that is currently being asked for data.
        is_moving: True if the replica moves from another node. False if it is an additional replica, in which case the
            source keeps its own replica.
        is_inherited: True if this node reported the copy as complete before its last restart. The replica may then
            have taken part in the group before that restart.
        is_substituted: True if an owner other than ``previous_owner`` has supplied all committed entries.
        is_corrupt: The local data is unreadable and must be copied again.
        empty_sources: A bitmask of the nodes whose last response was that they cannot supply the data.
    """

    __slots__ = (
        "ask_at",
        "commit",
        "done_at",
        "empty_sources",
        "is_corrupt",
        "is_final",
        "is_forgetful",
        "is_inherited",
        "is_moving",
        "is_near",
        "is_source_empty",
        "is_substituted",
        "log",
        "parts",
        "place",
        "previous_owner",
        "snapshot",
        "source",
    )

    def __init__(self, log: GroupLog, place: int, *, is_moving: bool, is_inherited: bool = False) -> None:
        self.log, self.place, self.is_moving, self.is_inherited = log, place, is_moving, is_inherited
        self.source: NodeIndex | None = None
        self.previous_owner: NodeIndex | None = None
        self.is_corrupt = self.is_substituted = False
        self.commit = log.applied
        self.ask_at = 0.0
        self.is_near = self.is_final = self.is_forgetful = self.is_source_empty = False
        self.snapshot = self.parts = self.empty_sources = 0
        # The LSN that must be durable before this replica joins its group.
        self.done_at: Lsn | None = None

    def restarted(self) -> IncomingReplica:
        """Return a new transfer that resumes from the contents of the log, as after a restart of the node."""
        return IncomingReplica(self.log, self.place, is_moving=self.is_moving, is_inherited=self.is_inherited)

    def switch_to(self, source: NodeIndex | None) -> None:
        """Fetch from ``source`` from now on. Parts of different nodes' snapshots cannot be combined."""
        if source != self.source:
            self.source, self.snapshot, self.parts = source, 0, 0
        self.is_source_empty = False


class TransferTarget:
    """Receives the replicas that move to this node.

    ``store`` applies a log's entries up to an index. ``epoch`` returns the topology's current epoch.
    """

    def __init__(
        self,
        engine: Engine,
        links: Links,
        snapshots: Snapshots,
        store: Callable[[int, GroupLog, int], object],
        epoch: Callable[[], Epoch],
    ) -> None:
        self._engine = engine
        self._links = links
        self._snapshots = snapshots
        self._store = store
        self._epoch = epoch
        self.transfers: dict[int, IncomingReplica] = {}
        # Whether the data directory may have lost votes or acknowledged entries of earlier processes.
        self.may_have_lost_votes = False

    def poll(self, sources: dict[int, Sequence[NodeIndex]], now: float, out: Effects) -> list[int]:
        """Advance all transfers, and return the groups whose transfer is complete and is no longer tracked.

        ``sources`` lists, for each group, the nodes that can supply its data.
        """
        done: list[int] = []
        durable = self._engine.durable_lsn
        for number, copy in self.transfers.items():
            if copy.is_corrupt:
                self._discard(number, copy, out)
                continue
            self._choose_source(copy, sources[number], now)
            copy.log.persisted(durable)
            with _catch_corruption(copy, out):
                self._apply(number, copy, out)
                if copy.done_at is not None and copy.done_at <= durable:
                    done.append(number)
            if now >= copy.ask_at and copy.source is not None and copy.done_at is None:
                self._request_data(number, copy, now, out)
        for number in done:
            del self.transfers[number]
        keep_within_budget(copy.log for copy in self.transfers.values())
        return done

    def _choose_source(self, copy: IncomingReplica, sources: Sequence[NodeIndex], now: float) -> None:
        """Choose the node to fetch from: the previous owner, or another owner if the current source has no data."""
        reachable = [peer for peer in sources if self._links.reachable() >> peer & 1]
        copy.previous_owner = sources[0] if copy.is_moving else None
        if copy.source is None or copy.source not in reachable:
            copy.switch_to(next((peer for peer in reachable if copy.previous_owner in (None, peer)), None))
            copy.ask_at = now
        elif copy.is_source_empty:
            copy.switch_to(reachable[reachable.index(copy.source) - 1])

    def _discard(self, number: int, copy: IncomingReplica, out: Effects) -> None:
        """Remove a corrupt copy, first its log and then its data, and start it again."""
        out.commit = True
        with suppress(ReadOnly):
            if copy.log.last or copy.log.applied:
                copy.log.clear()
            elif self._snapshots.drop_unread(number):
                self.transfers[number] = copy.restarted()

    def append_failed(self) -> None:
        """Resume from the durable state after a failed log append. Snapshots restart, because a part may be lost."""
        for number, copy in self.transfers.items():
            copy.log.reload()
            self.transfers[number] = copy.restarted()

    def due_at(self) -> float:
        """Return the time at which the next request to a source is due."""
        active = [copy for copy in self.transfers.values() if copy.source is not None and copy.done_at is None]
        return min((copy.ask_at for copy in active), default=inf)

    def has_copied(self, number: int) -> bool:
        """Return whether a replica has been copied, except for its latest entries."""
        return number in self.transfers and self.transfers[number].is_near

    def handle_response(self, peer: NodeIndex, number: int, payload: bytes, now: float, out: Effects) -> None:
        """Handle entries or a snapshot part from the source.

        Raises:
            PeerProtocolError: The payload is malformed.
        """
        copy = self.transfers.get(number)
        if copy is None or peer != copy.source or copy.done_at is not None:
            return
        with _catch_corruption(copy, out):
            if payload[:1] == b"\1":
                self._store_snapshot_part(number, copy, payload[1:])
                copy.ask_at = self._snapshots.pacer.charge(now, PART_SLICES)
            else:
                self._store_entries(number, copy, payload, now)
            copy.empty_sources = copy.empty_sources & ~(1 << peer) | copy.is_source_empty << peer
            out.commit = True
        if copy.ask_at <= now:
            self._request_data(number, copy, now, out)

    def _store_snapshot_part(self, number: int, copy: IncomingReplica, payload: bytes) -> None:
        place, index_term, is_last, keys, records = read_part(payload)
        if place.part and (copy.snapshot, copy.parts) != (place.last, place.part):
            return
        copy.is_near = copy.is_substituted = False
        if place.part == 0:
            copy.log.begin_snapshot(place.last, index_term)
            copy.snapshot = copy.parts = 0
            if not self._snapshots.drop(number):
                # The snapshot is requested again when the old records are gone.
                return
        self._engine.apply(*self._snapshots.without_dropped(keys, records))
        copy.snapshot, copy.parts = place.last, place.part + 1
        if is_last:
            copy.log.end_snapshot()
            copy.commit, copy.snapshot, copy.parts = place.last, 0, 0

    def _store_entries(self, number: int, copy: IncomingReplica, payload: bytes, now: float) -> None:
        reply, log = read_entries(payload), copy.log
        if not log.is_whole and not reply.flags & LOST_VOTES:
            # The source sent entries instead of the rest of the snapshot, so discard the incomplete snapshot.
            log.clear()
            copy.commit = copy.snapshot = copy.parts = 0
            self._snapshots.drop(number)
        copy.ask_at = now
        if reply.previous > log.last or (reply.entries and reply.previous < log.applied):
            return
        is_substitute = copy.previous_owner not in (None, copy.source)
        if is_substitute and reply.commit < reply.previous + len(reply.entries):
            # Take only committed entries from another owner. Uncommitted entries must come from the node that the
            # replica moves from.
            count = max(0, reply.commit - reply.previous)
            reply = reply._replace(terms=reply.terms[:count], entries=reply.entries[:count], flags=reply.flags & ~MORE)
        if reply.entries:
            # The log may hold entries from an earlier source. The current source has not confirmed them and may be
            # about to replace them.
            copy.commit = min(copy.commit, reply.previous)
            log.append_from_leader(reply.previous, reply.terms, reply.entries, copy.commit)
        copy.commit = max(copy.commit, min(reply.commit, reply.previous + len(reply.entries)))
        has_all = not reply.flags & MORE
        copy.is_source_empty = has_all and bool(reply.flags & LOST_VOTES)
        copy.ask_at = now + _POLL_SECONDS if has_all else now
        if is_substitute:
            if has_all and not copy.is_source_empty:
                copy.is_substituted = True
                copy.switch_to(copy.previous_owner)
            return
        has_data = has_all and (copy.is_substituted or not copy.is_source_empty)
        copy.is_near = has_data and not reply.flags & LEADS * copy.is_moving
        # FINAL counts only once this node's topology names it as the owner (``copy.place``). The source may have
        # stopped for another target, or under a topology that this node has not received yet.
        if has_all and reply.flags & FINAL and copy.place:
            if not reply.flags & LOST_VOTES:
                # The log may end with entries from another owner whose term is later than the source's term. In that
                # case, save the later term without a vote, because the source did not vote in it.
                term = max(reply.term, log.term_at(log.last))
                log.save(term, reply.vote if term == reply.term else 0)
            copy.is_final = True
            copy.is_forgetful = bool(reply.flags & LOST_VOTES) or (copy.is_inherited and self.may_have_lost_votes)

    def _apply(self, number: int, copy: IncomingReplica, out: Effects) -> None:
        log = copy.log
        if log.is_whole and (last := min(copy.commit, log.durable)) > log.applied:
            # The entries from the start of the log must be applied to empty data, so drop any old records first.
            if not log.applied and not self._snapshots.drop(number):
                return
            self._store(number, log, last)
            out.commit = True
        if copy.is_final and copy.done_at is None and (log.durable == log.last or copy.is_forgetful):
            if not copy.is_forgetful:
                log.promote()
            # A replica that may have lost votes is not promoted. It joins as a learner, as it would have on the source
            # node.
            copy.done_at = self._engine.applied_lsn
            out.commit = True

    def _request_data(self, number: int, copy: IncomingReplica, now: float, out: Effects) -> None:
        if copy.source is None:
            return
        if self._snapshots.is_removing(number):
            copy.ask_at = now + _POLL_SECONDS
            return
        copy.ask_at = now + _RETRY_SECONDS
        log = copy.log
        request = TransferRequest(log.last, log.term_at(log.last), log.applied, 0, 0)
        if not log.is_whole:
            request = TransferRequest(0, 0, 0, copy.snapshot, copy.parts)
        head = pack_head(frames.CARRY, space=number, batch=0, epoch=self._epoch())
        out.send_peer(copy.source, head + request.encode())


@contextmanager
def _catch_corruption(copy: IncomingReplica, out: Effects) -> Generator[None]:
    """Mark a transfer as corrupt if its data is unreadable. Writes that a full disk rejects are retried later."""
    try:
        yield
    except ReadOnly:
        pass
    except CorruptionError as error:
        copy.is_corrupt, copy.is_near, copy.is_final, copy.source = True, False, False, None
        out.trace("damaged", reason=str(error))
