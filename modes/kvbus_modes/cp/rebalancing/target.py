"""Replicas on their way to this node, as one would carry a disk: term, vote, log and data go on here.

==============  ===================================================================================================
phase           ends when
==============  ===================================================================================================
copying         next to nothing is missing and the giver does not lead: the topology may name this node
taking over     the giver, which has stopped, has nothing more, and its term and vote are durable here: then this
                replica takes part, as if the giver had only been silent for a while
==============  ===================================================================================================

No quorum changes, and nobody else need help: the others may be as few as a majority. If the source is corrupt or
empty, another owner supplies the committed data. The term and the vote come only from the source.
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
from kvbus_modes.cp.raft.snapshots import Snapshots, read_part
from kvbus_modes.cp.rebalancing.frames import FINAL, FORGETFUL, LEADS, MORE, Ask, read_entries

_ASK_SECONDS = 1.0
"""After which what is unanswered is asked again."""
_LOOK_SECONDS = 0.1
_PAUSE_SECONDS = 0.03
"""After each part of a snapshot, so that clients' requests have their turn at both nodes."""


class Copy:
    """One replica: its log so far, who has it, and what that one said last.

    ``is_moving``: its source gives it away; else it is one more, and the source goes on as it is. ``is_inherited``: an
    earlier start has offered to take it over, and may have taken part in its group since. ``giver`` is the node
    that gives the replica away, and ``source`` the node that is being asked. ``is_substituted``: another owner has
    supplied all committed entries. ``is_corrupt``: the data here cannot be read and have to be copied again.
    ``empty_sources`` has a bit for each node whose last answer was that it cannot supply the data.
    """

    __slots__ = (
        "ask_at",
        "commit",
        "done_at",
        "empty_sources",
        "giver",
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
        "snapshot",
        "source",
    )

    def __init__(self, log: GroupLog, place: int, *, is_moving: bool, is_inherited: bool = False) -> None:
        self.log, self.place, self.is_moving, self.is_inherited = log, place, is_moving, is_inherited
        self.source: NodeIndex | None = None
        self.giver: NodeIndex | None = None
        self.is_corrupt = self.is_substituted = False
        self.commit = log.applied
        self.ask_at = 0.0
        self.is_near = self.is_final = self.is_forgetful = self.is_source_empty = False
        self.snapshot = self.parts = self.empty_sources = 0
        # What must be durable before this replica takes part.
        self.done_at: Lsn | None = None

    def restarted(self) -> Copy:
        """Return a copy that continues from what the log holds, as after a start of the node."""
        return Copy(self.log, self.place, is_moving=self.is_moving, is_inherited=self.is_inherited)

    def switch_to(self, source: NodeIndex | None) -> None:
        """Ask ``source`` from now on. Parts of different nodes' snapshots do not fit together."""
        if source != self.source:
            self.source, self.snapshot, self.parts = source, 0, 0
        self.is_source_empty = False


class Taking:
    """``store`` applies a log's entries up to an index; ``epoch`` is the topology's."""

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
        self.copies: dict[int, Copy] = {}
        # Whether the data directory lacks what earlier starts have promised.
        self.has_forgotten = False

    def look(self, sources: dict[int, Sequence[NodeIndex]], now: float, out: Effects) -> list[int]:
        """Go on with all copies; ``sources`` has whom each may come from. Return those that are whole, and let go."""
        done: list[int] = []
        durable = self._engine.durable_lsn
        for number, copy in self.copies.items():
            if copy.is_corrupt:
                self._discard(number, copy, out)
                continue
            self._choose_source(copy, sources[number], now)
            copy.log.persisted(durable)
            with _noting_corruption(copy, out):
                self._apply(number, copy, out)
                if copy.done_at is not None and copy.done_at <= durable:
                    done.append(number)
            if now >= copy.ask_at and copy.source is not None and copy.done_at is None:
                self._ask(number, copy, now, out)
        for number in done:
            del self.copies[number]
        keep_within_budget(copy.log for copy in self.copies.values())
        return done

    def _choose_source(self, copy: Copy, sources: Sequence[NodeIndex], now: float) -> None:
        """Ask the node that gives the replica away, and the next owner whenever one cannot supply the data."""
        reachable = [peer for peer in sources if self._links.reachable() >> peer & 1]
        copy.giver = sources[0] if copy.is_moving else None
        if copy.source is None or copy.source not in reachable:
            copy.switch_to(next((peer for peer in reachable if copy.giver in (None, peer)), None))
            copy.ask_at = now
        elif copy.is_source_empty:
            copy.switch_to(reachable[reachable.index(copy.source) - 1])

    def _discard(self, number: int, copy: Copy, out: Effects) -> None:
        """Remove a corrupt copy, first its log and then its data, and start it again."""
        out.commit = True
        with suppress(ReadOnly):
            if copy.log.last or copy.log.applied:
                copy.log.clear()
            elif self._snapshots.drop_unread(number):
                self.copies[number] = copy.restarted()

    def append_failed(self) -> None:
        """Go on from what the disk has, as after a start: a part of a snapshot may be missing, so that begins anew."""
        for number, copy in self.copies.items():
            copy.log.reload()
            self.copies[number] = copy.restarted()

    def due_at(self) -> float:
        """Return when something is to be asked for."""
        asking = [copy for copy in self.copies.values() if copy.source is not None and copy.done_at is None]
        return min((copy.ask_at for copy in asking), default=inf)

    def has_copied(self, number: int) -> bool:
        """Say whether a replica is here but for what came in the last moment."""
        return number in self.copies and self.copies[number].is_near

    def take(self, peer: NodeIndex, number: int, payload: bytes, now: float, out: Effects) -> None:
        """Take what the source sends.

        Raises:
            PeerProtocolError: it is nothing of a replica.
        """
        copy = self.copies.get(number)
        if copy is None or peer != copy.source or copy.done_at is not None:
            return
        with _noting_corruption(copy, out):
            if payload[:1] == b"\1":
                self._take_part(number, copy, payload[1:])
                copy.ask_at = now + _PAUSE_SECONDS
            else:
                self._take_entries(number, copy, payload, now)
            copy.empty_sources = copy.empty_sources & ~(1 << peer) | copy.is_source_empty << peer
            out.commit = True
        if copy.ask_at <= now:
            self._ask(number, copy, now, out)

    def _take_part(self, number: int, copy: Copy, payload: bytes) -> None:
        place, index_term, is_last, keys, records = read_part(payload)
        if place.part and (copy.snapshot, copy.parts) != (place.last, place.part):
            return
        copy.is_near = copy.is_substituted = False
        if place.part == 0:
            copy.log.begin_snapshot(place.last, index_term)
            self._snapshots.drop(number)
        self._engine.apply(keys, records)
        copy.snapshot, copy.parts = place.last, place.part + 1
        if is_last:
            copy.log.end_snapshot()
            copy.commit, copy.snapshot, copy.parts = place.last, 0, 0

    def _take_entries(self, number: int, copy: Copy, payload: bytes, now: float) -> None:
        told, log = read_entries(payload), copy.log
        if not log.is_whole and not told.flags & FORGETFUL:
            # What came of a snapshot is of no use without its rest.
            log.clear()
            self._snapshots.drop(number)
            copy.commit = copy.snapshot = copy.parts = 0
        copy.ask_at = now
        if told.previous > log.last or (told.entries and told.previous < log.applied):
            return
        is_substitute = copy.giver not in (None, copy.source)
        if is_substitute and told.commit < told.previous + len(told.entries):
            # Only the node that gives the replica away decides which uncommitted entries it holds.
            count = max(0, told.commit - told.previous)
            told = told._replace(terms=told.terms[:count], entries=told.entries[:count], flags=told.flags & ~MORE)
        if told.entries:
            # The log may hold entries from another source, which this one has not confirmed or is about to replace.
            copy.commit = min(copy.commit, told.previous)
            log.take(told.previous, told.terms, told.entries, copy.commit)
        copy.commit = max(copy.commit, min(told.commit, told.previous + len(told.entries)))
        has_all = not told.flags & MORE
        copy.is_source_empty = has_all and bool(told.flags & FORGETFUL)
        copy.ask_at = now + _LOOK_SECONDS if has_all else now
        if is_substitute:
            if has_all and not copy.is_source_empty:
                copy.is_substituted = True
                copy.switch_to(copy.giver)
            return
        has_data = has_all and (copy.is_substituted or not copy.is_source_empty)
        copy.is_near = has_data and not told.flags & LEADS * copy.is_moving
        # A giver may have stopped for another taker, or under a topology that is yet to come here.
        if has_all and told.flags & FINAL and copy.place:
            if not told.flags & FORGETFUL:
                # Another owner may have supplied entries of a term that the source never saw, and so never voted in.
                term = max(told.term, log.term_at(log.last))
                log.save(term, told.vote if term == told.term else 0)
            copy.is_final = True
            copy.is_forgetful = bool(told.flags & FORGETFUL) or (copy.is_inherited and self.has_forgotten)

    def _apply(self, number: int, copy: Copy, out: Effects) -> None:
        log = copy.log
        if log.is_whole and (last := min(copy.commit, log.durable)) > log.applied:
            if not log.applied:
                # The log is replayed from its start, which must not happen on top of old records.
                self._snapshots.drop(number)
            self._store(number, log, last)
            out.commit = True
        if copy.is_final and copy.done_at is None and (log.durable == log.last or copy.is_forgetful):
            if not copy.is_forgetful:
                log.admit()
            # Else it takes part as a learner, as the giver would.
            copy.done_at = self._engine.applied_lsn
            out.commit = True

    def _ask(self, number: int, copy: Copy, now: float, out: Effects) -> None:
        if copy.source is None:
            return
        copy.ask_at = now + _ASK_SECONDS
        log = copy.log
        asked = Ask(log.last, log.term_at(log.last), log.applied, 0, 0)
        if not log.is_whole:
            asked = Ask(0, 0, 0, copy.snapshot, copy.parts)
        head = pack_head(frames.CARRY, space=number, batch=0, epoch=self._epoch())
        out.send_peer(copy.source, head + asked.encode())


@contextmanager
def _noting_corruption(copy: Copy, out: Effects) -> Generator[None]:
    """Mark a copy whose data cannot be read. What a full disk refuses is tried again later."""
    try:
        yield
    except ReadOnly:
        pass
    except CorruptionError as error:
        copy.is_corrupt, copy.is_near, copy.is_final, copy.source = True, False, False, None
        out.trace("damaged", reason=str(error))
