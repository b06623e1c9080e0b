"""Raft snapshots, which bring a follower up to date when the entries that it lacks were trimmed from the log.

A snapshot holds a group's records as of one applied index. The leader reads the records from a point-in-time view of
the engine and sends them in parts. It sends each part when the previous part is durable on the follower.

The follower first drops its data and resets its log to end at the snapshot's last entry. Until all data has arrived,
the follower votes, but it does not accept entries, start elections or serve requests. These limits remain in force if
the follower restarts.

If the acknowledgement is lost, the leader sends the snapshot again. A follower that already has the snapshot's last
entry therefore keeps its state and only acknowledges the snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from struct import Struct
from struct import error as struct_error
from typing import NamedTuple

from kvbus.consensus.group import Group
from kvbus.consensus.messages import AppendResponse, Outgoing, Output
from kvbus.core.change_log import ChangeLog
from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.keyspace import AFTER_ALL, Keyspace, after_partition, space_of_key
from kvbus.core.pacing import Pacer
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, PeerProtocolError, ReadOnly
from kvbus.ports.engine import Engine, Snapshot
from kvbus.ports.engine_ranges import iterate
from kvbus.ports.range_removal import RangeRemoval, may_drop_range
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.receipt_keys import ReceiptKeys

_PART_BYTES = 128 << 10
_SMALL_PART_KEYS = 256
PART_SLICES = 3
"""The cost of reading, sending and storing one part, in time slices of the pacer, which throttles background work."""
_BACKLOG_BYTES, _BACKLOG_PART_SCALE = 16 << 20, 8
"""A Raft log of ``_BACKLOG_BYTES`` or more means that writes are outpacing the snapshot transfer.

To catch up, the leader then makes each part ``_BACKLOG_PART_SCALE`` times larger.
"""
_TIMEOUT_SECONDS = 5.0
"""How many seconds a leader waits for an acknowledgement, and how long it pauses after a failure."""
_MAX_PURGED_KEYS = 4096
"""The most keys that one step purges. A group with more keys is removed with range deletions if possible."""
_PURGE_SLICES = 10
"""The cost of removing that many keys, in time slices of the pacer."""


class SnapshotPosition(NamedTuple):
    """Identifies a snapshot part by the leader's term, the snapshot's last index and the zero-based part number."""

    term: int
    last: int
    part: int


_PLACE = Struct("<QQI")
_REST = Struct("<Q?")


class OutgoingSnapshot:
    """A snapshot that is being sent to ``peer``."""

    def __init__(
        self, group: Group, peer: NodeIndex, snapshot: Snapshot, heads: Iterable[bytes], receipt_keys: ReceiptKeys
    ) -> None:
        self.group, self.peer, self._snapshot = group, peer, snapshot
        index = group.log.applied
        self.place, self._index_term = SnapshotPosition(group.log.term, index, 0), group.log.term_at(index)
        # Skip the empty records that an interrupted delete leaves behind. They would crash a node that runs an older
        # release.
        records = (found for head in heads for found in snapshot.scan(head, head + AFTER_ALL) if found[1])
        self._records = receipt_keys.for_peer(peer, records)
        self.is_last = False
        self.sent_at = 0.0
        # The earliest time at which the next part may be read.
        self.next_at = 0.0

    def pace(self, pacer: Pacer, now: float) -> None:
        """Schedule the next part. There is no pause while writes are outpacing the snapshot."""
        self.next_at = now if self.group.log.size_bytes >= _BACKLOG_BYTES else pacer.charge(now, PART_SLICES)

    def next_part(self, *, is_small: bool = False) -> bytes:
        """Return the payload of the next part.

        ``is_small`` limits the number of keys, so that building or storing the part takes about a millisecond.

        Raises:
            CorruptionError: The data for this part is corrupt.
        """
        keys: list[bytes] = []
        records: list[bytes] = []
        scale = _BACKLOG_PART_SCALE if self.group.log.size_bytes >= _BACKLOG_BYTES else 1
        size, most_bytes = 0, scale * _PART_BYTES
        most_keys = scale * _SMALL_PART_KEYS if is_small else most_bytes
        while size < most_bytes and len(keys) < most_keys and (found := next(self._records, None)):
            keys.append(found[0])
            records.append(found[1])
            size += len(found[0]) + len(found[1])
        self.is_last = size < most_bytes and len(keys) < most_keys
        rest = _REST.pack(self._index_term, self.is_last)
        return _PLACE.pack(*self.place) + rest + pack_full_column(keys) + pack_full_column(records)

    def is_obsolete(self) -> bool:
        """Return whether the snapshot is no longer needed.

        This is the case if this node's term as leader is over, or if the follower has caught up or has left the group.
        """
        lead = self.group.lead
        if lead is None or lead.term != self.place.term or self.peer not in lead.followers:
            return True
        return lead.followers[self.peer].match >= self.place.last

    def close(self) -> None:
        """Release the engine's files."""
        self._snapshot.close()


class Snapshots:
    """Sends and receives this node's snapshots. Only one snapshot is sent at a time."""

    def __init__(
        self,
        engine: Engine,
        groups: Mapping[int, Group],
        spaces: Sequence[Keyspace],
        topology: Topology,
        changes: ChangeLog | None = None,
        pacer: Pacer | None = None,
        *,
        receipt_keys: ReceiptKeys | None = None,
    ) -> None:
        self._engine, self._groups, self._topology = engine, groups, topology
        self._changes = changes or ChangeLog()
        self.receipt_keys = receipt_keys or ReceiptKeys(topology.partitions)
        self._heads: dict[int, list[bytes]] = {number: [] for number in topology.raft_group_of}
        for keyspace in spaces:
            self.open(keyspace)
        self._sending: OutgoingSnapshot | None = None
        self.pacer = pacer or Pacer()
        # The time at which the next part is sent. It is infinite unless the previous part has been acknowledged.
        self.due_at = inf
        self._paused_until = 0.0
        # Maps each group that is receiving a snapshot to the last part that was stored.
        self._stored: dict[int, SnapshotPosition] = {}
        # The groups whose old data is being removed, and the time at which the next step of that removal is due.
        self._removals: dict[int, RangeRemoval] = {}
        self._remove_at = 0.0
        # Maps a group to the sender and the payload of a snapshot's first part that waits for such a removal.
        self._deferred: dict[int, tuple[NodeIndex, bytes]] = {}
        self._waiters = CommitWaiters(engine)
        # The groups in which reading a snapshot encountered corruption. The caller removes a group from this dict when
        # it handles the corruption.
        self.corrupt: dict[int, None] = {}

    def open(self, keyspace: Keyspace) -> None:
        """Include another keyspace's records in snapshots."""
        for partition, number in enumerate(self._topology.raft_group_of):
            head = keyspace.engine_head(partition)
            self._heads[number] += [head, *self.receipt_keys.extra_heads(head)]

    def exclude(self, keyspace: Keyspace) -> None:
        """Leave a dropped keyspace's records out of later snapshots."""
        # The lists are replaced, because a snapshot in flight is iterating over one of them.
        self._heads = {
            number: [head for head in heads if space_of_key(head) != keyspace.space]
            for number, heads in self._heads.items()
        }

    def without_dropped(self, keys: list[bytes], records: list[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and records that do not belong to a dropped keyspace."""
        dropped = self._topology.dropped_spaces
        if not dropped or dropped.isdisjoint(map(space_of_key, keys)):
            return keys, records
        kept = [at for at, key in enumerate(keys) if space_of_key(key) not in dropped]
        return [keys[at] for at in kept], [records[at] for at in kept]

    # ── the leader ──

    def send(self, lacking: Iterable[tuple[int, NodeIndex]], now: float, out: Effects) -> None:
        """Start sending a snapshot to one of the followers in ``lacking``, unless a snapshot is already in flight."""
        if self._sending is not None:
            if not self._sending.is_obsolete() and now < self._sending.sent_at + _TIMEOUT_SECONDS:
                return
            self._stop_sending(now)
        if now < self._paused_until:
            return
        witnesses = self._topology.witnesses
        for number, peer in lacking:
            group = self._groups[number]
            if group.lead is not None and not witnesses >> group.me & 1:
                heads = () if witnesses >> peer & 1 else self.key_prefixes(number)
                self._sending = OutgoingSnapshot(group, peer, self._engine.snapshot(), heads, self.receipt_keys)
                self._send_part(self._sending, now, out)
                return

    def handle_ack(self, peer: NodeIndex, number: int, payload: bytes, now: float, out: Effects) -> None:
        """Handle the acknowledgement of a part, and schedule the next part.

        Raises:
            PeerProtocolError: The acknowledgement is malformed.
        """
        sending = self._sending
        if len(payload) != _PLACE.size:
            raise PeerProtocolError(f"invalid SNAPSHOT_ANSWER length: {len(payload)} bytes")
        if sending is None or (peer, number) != (sending.peer, sending.group.number):
            return
        place = SnapshotPosition(*_PLACE.unpack(payload))
        if place != sending.place or self.due_at < inf:
            return
        sending.group.log.pin(peer, place.last, now)
        if sending.is_last:
            self._stop_sending(now, rest=0.0)
        else:
            sending.place = place._replace(part=place.part + 1)
            self.due_at = sending.next_at
            self.send_due_part(now, out)

    def send_due_part(self, now: float, out: Effects) -> None:
        """Send the next part if the pause after the previous part is over."""
        if self._sending is not None and now >= self.due_at:
            self.due_at = inf
            self._send_part(self._sending, now, out)

    def _send_part(self, sending: OutgoingSnapshot, now: float, out: Effects) -> None:
        try:
            payload = sending.next_part()
        except CorruptionError:
            self.corrupt[sending.group.number] = None
            self._stop_sending(now)
            return
        sending.sent_at = now
        sending.pace(self.pacer, now)
        head = pack_head(frames.SNAPSHOT, space=sending.group.number, batch=0, epoch=self._topology.epoch)
        out.send_peer(sending.peer, head + payload)

    def _stop_sending(self, now: float, rest: float = _TIMEOUT_SECONDS) -> None:
        assert self._sending is not None, "a snapshot is being sent"
        self._sending.close()
        self._sending, self._paused_until, self.due_at = None, now + rest, inf

    # ── the follower ──

    def handle_part(self, peer: NodeIndex, number: int, payload: bytes, output: Output, out: Effects) -> None:
        """Store and acknowledge a part. An out-of-order part is ignored, and the leader restarts the snapshot.

        Raises:
            PeerProtocolError: The part is malformed or contains keys of another group.
        """
        group = self._groups.get(number)
        place, index_term, is_last, keys, records = read_part(payload)
        keys, records = self.without_dropped(keys, records)
        heads = tuple(self.key_prefixes(number))
        if not all(key.startswith(heads) for key in keys):
            raise PeerProtocolError(f"a snapshot of group {number} contains keys of another group")
        if group is None or place.term != group.log.term or group.leader != peer:
            return
        if _covers_snapshot(group, place, index_term):
            self._accept(group, peer, place, output)
            return
        before = self._stored.pop(number, None)
        if place.part and before != place._replace(part=place.part - 1):
            return
        try:
            if place.part == 0:
                group.log.begin_snapshot(place.last, index_term)
                if not self.drop(number):
                    self._deferred[number] = peer, payload
                    out.commit = True
                    return
            self._engine.apply(keys, records)
            if is_last:
                group.log.end_snapshot()
                self._changes.lose()
        except (ReadOnly, CorruptionError):
            return
        if is_last:
            self._accept(group, peer, place, output)
        else:
            self._stored[number] = place
        head = pack_head(frames.SNAPSHOT_ANSWER, space=number, batch=0, epoch=self._topology.epoch)
        answer = partial(send_if_durable, peer, head + _PLACE.pack(*place))
        self._waiters.when_durable(self._engine.applied_lsn, answer)
        out.commit = True

    def removal_due_at(self) -> float:
        """Return the time at which :meth:`continue_removals` has work to do."""
        return self._remove_at if self._removals else inf

    def continue_removals(self, now: float, output: Output, out: Effects) -> None:
        """Remove more of one group's old data, if the pause after the previous step is over."""
        if self._removals and now >= self._remove_at:
            self._remove_at = self.pacer.charge(now, _PURGE_SLICES)
            number, removal = next(iter(self._removals.items()))
            self._advance(number, removal.step, output, out)
            out.commit = True

    def try_range_deletions(self, output: Output, out: Effects) -> None:
        """Finish a removal at once if possible. Call this after a commit, when it is likely that no write is queued."""
        if self._removals:
            number, removal = next(iter(self._removals.items()))
            self._advance(number, removal.drop_ranges, output, out)

    def _advance(self, number: int, remove: Callable[[], bool], output: Output, out: Effects) -> None:
        try:
            if not remove():
                return
        except ReadOnly:
            return
        except CorruptionError:
            # The next call to ``drop`` starts again and raises the error to a caller that can handle it.
            self._deferred.pop(number, None)
        del self._removals[number]
        if number in self._deferred:
            peer, payload = self._deferred.pop(number)
            self.handle_part(peer, number, payload, output, out)

    def _accept(self, group: Group, peer: NodeIndex, place: SnapshotPosition, output: Output) -> None:
        """Report that the log matches the leader's up to the end of the snapshot, so that replication resumes there."""
        group.commit = max(group.commit, place.last)
        accepted = AppendResponse(place.term, place.last, True, learner=group.log.learner)
        after = max(group.log.state_lsn, group.log.append_lsn)
        output.messages.append(Outgoing(group.number, peer, accepted, after))

    def committed(self, tick: Tick, out: Effects) -> None:
        """Acknowledge the parts that have become durable. After a failed log append, snapshots must be resent."""
        self._waiters.take(tick, out)
        if tick.append_failed:
            self._stored.clear()
            self._deferred.clear()
            # The rollback may have restored a log that needs its data. If it has not, ``drop`` is called again.
            self._removals.clear()

    def drop_partial(self, group: Group, term: int) -> bool:
        """Drop a partial snapshot or old records, because the leader of ``term`` is sending the log from its start.

        Return whether the replica can accept the entries now. Corrupt data is dropped without being read, because the
        leader's log reproduces all records. The replica cannot wait for the leader's permission to rebuild, because a
        new group needs all its members for its first commit.

        Raises:
            ReadOnly: The disk is full.
        """
        if term < group.log.term:
            return True
        if not group.log.is_whole:
            group.log.clear()
            group.commit = 0
        try:
            return bool(group.log.applied) or self.drop(group.number)
        except CorruptionError:
            return self.drop_unread(group.number)

    def recover(self, number: int) -> None:
        """Drop the data of an incomplete snapshot when a replica starts.

        Raises:
            ReadOnly: The disk is full.
            CorruptionError: The data to drop is corrupt.
        """
        log = self._groups[number].log
        if log.applied < log.first - 1 or (log.learner and not log.applied):
            self.drop(number)

    def drop(self, number: int) -> bool:
        """Start removing all local records of a group, and return whether none is left.

        If the result is False, the removal continues in the background. Nothing may be stored in the group while
        :meth:`is_removing` is true.

        Raises:
            ReadOnly: The disk is full.
            CorruptionError: The data to drop is corrupt.
        """
        self._stored.pop(number, None)
        self._deferred.pop(number, None)
        if number not in self._removals:
            removal = RangeRemoval(self._engine, self.key_ranges(number), _MAX_PURGED_KEYS, many_keys=1)
            if removal.step():
                return True
            self._removals[number] = removal
        return False

    def is_removing(self, number: int) -> bool:
        """Return whether a group's old records are being removed."""
        return number in self._removals

    def drop_unread(self, number: int) -> bool:
        """Remove a group's records without reading them. Do nothing and return False if writes are still queued.

        Raises:
            ReadOnly: The disk is full.
        """
        if not may_drop_range(self._engine):
            return False
        for start, end in self.key_ranges(number):
            self._engine.drop_range(start, end)
        return True

    def has_records(self, group: int) -> bool:
        """Return whether this node has any record of the group. Also return True if corruption prevents the check."""
        ranges = (iterate(self._engine, head, head + AFTER_ALL) for head in self.key_prefixes(group))
        try:
            return any(next(found, None) is not None for found in ranges)
        except CorruptionError:
            return True

    def key_ranges(self, group: int) -> list[tuple[bytes, bytes]]:
        """Return the ranges of engine keys that hold the group's records. Adjacent partitions share a range."""
        ranges: list[tuple[bytes, bytes]] = []
        for head in sorted(self.key_prefixes(group)):
            start = ranges.pop()[0] if ranges and ranges[-1][1] == head else head
            ranges.append((start, after_partition(head)))
        return ranges

    def key_prefixes(self, group: int) -> Sequence[bytes]:
        """Return the prefixes under which the engine stores the group's records."""
        return self._heads.get(group, ())

    def user_prefixes(self, group: int) -> Sequence[bytes]:
        """Return the prefixes of the group's user keys, which are one head for each keyspace and partition."""
        return [head for head in self.key_prefixes(group) if not self.receipt_keys.is_receipt(head)]


def _covers_snapshot(group: Group, place: SnapshotPosition, index_term: int) -> bool:
    """Return whether the follower's log already has the snapshot's last entry."""
    return group.log.has(place.last, index_term)


def send_if_durable(peer: NodeIndex, frame: bytes, durable: bool, now: float, out: Effects) -> None:
    """Send ``frame`` only if the state that it reports has become durable."""
    if durable:
        out.send_peer(peer, frame)


def read_part(payload: bytes) -> tuple[SnapshotPosition, int, bool, list[bytes], list[bytes]]:
    """Decode a snapshot part into its position, the last entry's term, the last-part flag, the keys and the records.

    Raises:
        PeerProtocolError: The payload is malformed.
    """
    try:
        place = SnapshotPosition(*_PLACE.unpack_from(payload))
        index_term, is_last = _REST.unpack_from(payload, _PLACE.size)
        keys, end = unpack_full_column(payload, _PLACE.size + _REST.size)
        records, end = unpack_full_column(payload, end)
    except (struct_error, ColumnError) as error:
        raise PeerProtocolError(f"invalid snapshot part: {error}") from error
    if len(keys) != len(records) or end != len(payload):
        raise PeerProtocolError("a snapshot part must have one record per key and no trailing bytes")
    return place, index_term, is_last, keys, records
