"""Raft snapshots, which bring a follower up to date when the entries that it lacks were trimmed from the log.

A snapshot holds a group's records as of one applied index. The leader reads the records from a point-in-time view of
the engine and sends them in parts. It sends each part when the previous part is durable on the follower.

The first part states the snapshot's size, and a follower without room for it declines. Otherwise the follower
first drops its data and resets its log to end at the snapshot's last entry. Until all data has arrived,
the follower votes, but it does not accept entries, start elections or serve requests. These limits remain in force if
the follower restarts.

If the acknowledgement is lost, the leader sends the snapshot again. A follower that already has the snapshot's last
entry therefore keeps its state and only acknowledges the snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from math import inf
from struct import Struct
from struct import error as struct_error
from typing import NamedTuple

from kvbus.consensus.group import Group, Role
from kvbus.consensus.messages import AppendResponse, Outgoing, Output
from kvbus.core.change_log import ChangeLog
from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.keyspace import AFTER_ALL
from kvbus.core.pacing import Pacer, WorkKind
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, PeerProtocolError, ReadOnly
from kvbus.ports.disk_reserve import WriteKind, reserve_of
from kvbus.ports.engine import Engine, Snapshot
from kvbus.ports.engine_ranges import take_slice, unzip
from kvbus.ports.range_removal import RangeRemoval
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.group_store import GroupStore
from kvbus_modes.cp.raft.receipts import ReceiptKeys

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
_DECLINED_SECONDS = 1.0
"""How long a leader waits before it offers a declined snapshot again, for each snapshot that is waiting."""
_SMALLER_SHARE = 7 / 8
"""A snapshot always fits if it has at most this share of the size of the data that it replaces. Both are estimates."""
_MAX_PURGED_KEYS = 4096
"""The most keys that one step purges. A group with more keys is removed with range deletions if possible."""
_PURGE_SLICES = 10
"""The cost of removing that many keys, in time slices of the pacer."""


class SnapshotPosition(NamedTuple):
    """Identifies a snapshot part by the leader's term, the snapshot's last index and the zero-based part number."""

    term: int
    last_index: int
    part: int


_POSITION = Struct("<QQI")
_PART_HEADER = Struct("<Q?")


class OutgoingSnapshot:
    """A snapshot that is being sent to ``peer``."""

    def __init__(
        self, group: Group, peer: NodeIndex, snapshot: Snapshot, prefixes: Iterable[bytes], receipt_keys: ReceiptKeys
    ) -> None:
        self.group, self.peer, self._snapshot = group, peer, snapshot
        index = group.log.applied_index
        self.position, self._last_term = SnapshotPosition(group.log.term, index, 0), group.log.term_at(index)
        # Skip the empty records that an interrupted delete leaves behind. They would crash a node that runs an older
        # release.
        records = (record for head in prefixes for record in snapshot.scan(head, head + AFTER_ALL) if record[1])
        self._records = receipt_keys.for_peer(peer, records)
        self.is_last = False
        self.sent_at = 0.0
        # The earliest time at which the next part may be read.
        self.next_part_at = 0.0

    def pace(self, pacer: Pacer, now: float) -> None:
        """Schedule the next part. There is no pause while writes are outpacing the snapshot."""
        if self.group.log.size_bytes >= _BACKLOG_BYTES:
            pacer.record_work(WorkKind.TRANSFER, PART_SLICES)
            self.next_part_at = now
        else:
            self.next_part_at = pacer.charge(now, PART_SLICES, WorkKind.TRANSFER)

    def next_part(self, *, is_small: bool = False) -> bytes:
        """Return the payload of the next part.

        ``is_small`` limits the number of keys, so that building or storing the part takes about a millisecond.

        Raises:
            CorruptionError: The data for this part is corrupt.
        """
        scale = _BACKLOG_PART_SCALE if self.group.log.size_bytes >= _BACKLOG_BYTES else 1
        max_bytes = scale * _PART_BYTES
        pairs, has_more = take_slice(self._records, scale * _SMALL_PART_KEYS if is_small else max_bytes, max_bytes)
        keys, records = unzip(pairs)
        self.is_last = not has_more
        header = _PART_HEADER.pack(self._last_term, self.is_last)
        return _POSITION.pack(*self.position) + header + pack_full_column(keys) + pack_full_column(records)

    def is_obsolete(self) -> bool:
        """Return whether the snapshot is no longer needed.

        This is the case if this node's term as leader is over, or if the follower has caught up or has left the group.
        """
        leader_state = self.group.leader_state
        if leader_state is None or leader_state.term != self.position.term or self.peer not in leader_state.progress:
            return True
        return leader_state.progress[self.peer].match_index >= self.position.last_index

    def close(self) -> None:
        """Release the engine's files."""
        self._snapshot.close()


class Snapshots:
    """Sends and receives this node's snapshots. Only one snapshot is sent at a time."""

    def __init__(
        self,
        engine: Engine,
        groups: Mapping[int, Group],
        store: GroupStore,
        topology: Topology,
        changes: ChangeLog | None = None,
        pacer: Pacer | None = None,
        *,
        delays: Mapping[NodeIndex, float] | None = None,
    ) -> None:
        # The seconds by which the timeouts of a transfer are extended, for each peer whose link is congested.
        self.delays: Mapping[NodeIndex, float] = {} if delays is None else delays
        self._engine, self._groups, self._topology = engine, groups, topology
        self.store = store
        self._changes = changes or ChangeLog()
        self._outgoing: OutgoingSnapshot | None = None
        self.pacer = pacer or Pacer()
        # The time at which the next part is sent. It is infinite unless the previous part has been acknowledged.
        self.due_at = inf
        self._paused_until = 0.0
        # Maps a group and a follower that has declined its snapshot to the time of the next offer.
        self._declined_until: dict[tuple[int, NodeIndex], float] = {}
        # Maps each group whose snapshot this node has declined to the end of its log and to the missing space.
        self._shortfalls: dict[int, tuple[int, int]] = {}
        self._reserve = reserve_of(engine)
        # Maps each group that is receiving a snapshot to the last part that was stored.
        self._stored: dict[int, SnapshotPosition] = {}
        # The groups whose old data is being removed, and the time at which the next step of that removal is due.
        self._removals: dict[int, RangeRemoval] = {}
        self._remove_at = 0.0
        # Maps a group to the sender and the payload of a snapshot's first part that waits for such a removal.
        self._deferred: dict[int, tuple[NodeIndex, bytes]] = {}
        # Maps a group to the sender and the payload of a later part for which the disk had no room.
        self._refused: dict[int, tuple[NodeIndex, bytes]] = {}
        self._waiters = CommitWaiters(engine)
        # The groups in which reading a snapshot encountered corruption. The caller removes a group from this dict when
        # it handles the corruption.
        self.corrupt_groups: dict[int, None] = {}

    # ── the leader ──

    def send(self, followers: Iterable[tuple[int, NodeIndex]], now: float, out: Effects) -> None:
        """Start sending a snapshot to one of ``followers``, unless a snapshot is already in flight."""
        if self._outgoing is not None:
            if not self._outgoing.is_obsolete() and not self.has_timed_out(self._outgoing, now):
                return
            self._stop_sending(now)
        if now < self._paused_until:
            return
        assert self._outgoing is None, "only one snapshot is sent at a time"
        witnesses = self._topology.witnesses
        for group_id, peer in followers:
            if now < self._declined_until.get((group_id, peer), -inf):
                continue
            group = self._groups[group_id]
            if group.role is Role.LEADER and not witnesses >> group.me & 1:
                prefixes = () if witnesses >> peer & 1 else self.store.key_prefixes(group_id)
                self._outgoing = OutgoingSnapshot(
                    group, peer, self._engine.snapshot(), prefixes, self.store.receipt_keys
                )
                self._send_part(self._outgoing, now, out, self.store.live_bytes(group_id) if prefixes else 0)
                return

    def has_timed_out(self, outgoing: OutgoingSnapshot, now: float) -> bool:
        """Return whether the receiver of a snapshot has stopped responding."""
        return now >= outgoing.sent_at + _TIMEOUT_SECONDS + self.delays.get(outgoing.peer, 0.0)

    def handle_ack(
        self, peer: NodeIndex, group_id: int, payload: bytes, now: float, out: Effects, *, is_declined: bool = False
    ) -> None:
        """Handle the response to a part, and schedule the next part unless the follower has declined the snapshot.

        Raises:
            PeerProtocolError: The acknowledgement is malformed.
        """
        outgoing = self._outgoing
        if len(payload) != _POSITION.size:
            raise PeerProtocolError(f"invalid SNAPSHOT_ANSWER length: {len(payload)} bytes")
        if outgoing is None or (peer, group_id) != (outgoing.peer, outgoing.group.group_id):
            return
        position = SnapshotPosition(*_POSITION.unpack(payload))
        if position != outgoing.position or self.due_at < inf:
            return
        if is_declined:
            self._declined_until = {each: until for each, until in self._declined_until.items() if now < until}
            self._declined_until[group_id, peer] = now + _DECLINED_SECONDS * (1 + len(self._declined_until))
            self._stop_sending(now, pause_seconds=0.0)
            return
        outgoing.group.log.pin(peer, position.last_index, now)
        if outgoing.is_last:
            self._stop_sending(now, pause_seconds=0.0)
        else:
            outgoing.position = position._replace(part=position.part + 1)
            self.due_at = outgoing.next_part_at
            self.send_due_part(now, out)

    def send_due_part(self, now: float, out: Effects) -> None:
        """Send the next part if the pause after the previous part is over."""
        if self._outgoing is not None and now >= self.due_at:
            self.due_at = inf
            self._send_part(self._outgoing, now, out)

    def _send_part(self, outgoing: OutgoingSnapshot, now: float, out: Effects, size_bytes: int = 0) -> None:
        try:
            payload = outgoing.next_part()
        except CorruptionError:
            self.corrupt_groups[outgoing.group.group_id] = None
            self._stop_sending(now)
            return
        outgoing.sent_at = now
        outgoing.pace(self.pacer, now)
        head = pack_head(frames.SNAPSHOT, space=outgoing.group.group_id, batch=size_bytes, epoch=self._topology.epoch)
        out.send_peer(outgoing.peer, head + payload)

    def _stop_sending(self, now: float, pause_seconds: float = _TIMEOUT_SECONDS) -> None:
        assert self._outgoing is not None, "a snapshot is being sent"
        self._outgoing.close()
        self._outgoing, self._paused_until, self.due_at = None, now + pause_seconds, inf

    # ── the follower ──

    def retry_refused_parts(self, output: Output, out: Effects) -> None:
        """Try again to store the parts that did not fit. The leader would otherwise restart their snapshots."""
        refused, self._refused = self._refused, {}
        for group_id, (peer, payload) in refused.items():
            self.handle_part(peer, group_id, payload, output, out)

    def report_shortfall(self) -> None:
        """Publish the space that declined snapshots lack. A replica that has left or has advanced lacks none."""
        self._shortfalls = {
            group_id: (last_index, missing_bytes)
            for group_id, (last_index, missing_bytes) in self._shortfalls.items()
            if group_id in self._groups and self._groups[group_id].log.last_index == last_index
        }
        self._reserve.shortfall_bytes = max((each for _, each in self._shortfalls.values()), default=0)

    def _has_room(self, group: Group, size_bytes: int, out: Effects) -> bool:
        """Return whether a snapshot fits in place of the group's data. Record the shortfall if it does not."""
        group_id, reserve = group.group_id, self._reserve
        was_declined = self._shortfalls.pop(group_id, None)
        room_bytes = reserve.free_bytes - reserve.size_bytes // 2
        if not (size_bytes and reserve.size_bytes) or size_bytes <= room_bytes:
            return True
        own_bytes = self.store.live_bytes(group_id)
        if size_bytes <= max(own_bytes + room_bytes, own_bytes * _SMALLER_SHARE):
            return True
        self._shortfalls[group_id] = group.log.last_index, size_bytes - own_bytes - room_bytes
        if not was_declined:
            out.trace("snapshot_declined", group=group_id, missing_bytes=self._shortfalls[group_id][1])
        return False

    def handle_part(
        self, peer: NodeIndex, group_id: int, payload: bytes, output: Output, out: Effects, *, size_bytes: int = 0
    ) -> None:
        """Store and acknowledge a part. An out-of-order part is ignored, and the leader restarts the snapshot.

        ``size_bytes`` is the size of the whole snapshot, if this is its first part and the leader has stated the size.

        Raises:
            PeerProtocolError: The part is malformed or contains keys of another group.
        """
        group = self._groups.get(group_id)
        position, last_term, is_last, keys, records = read_part(payload)
        keys, records = self.store.without_dropped(keys, records)
        prefixes = tuple(self.store.key_prefixes(group_id))
        if not all(key.startswith(prefixes) for key in keys):
            raise PeerProtocolError(f"a snapshot of group {group_id} contains keys of another group")
        if group is None or position.term != group.log.term or group.leader != peer:
            return
        if _covers_snapshot(group, position, last_term):
            self._acknowledge_snapshot(group, peer, position, output)
            return
        assert group.role is Role.FOLLOWER, "only a follower installs a snapshot"
        if not position.part and not self._has_room(group, size_bytes, out):
            epoch = self._topology.epoch
            head = pack_head(frames.SNAPSHOT_ANSWER, space=group_id, batch=0, epoch=epoch, flags=frames.DISK_FULL)
            out.send_peer(peer, head + _POSITION.pack(*position))
            return
        self._refused.pop(group_id, None)
        previous = self._stored.pop(group_id, None)
        if position.part and previous != position._replace(part=position.part - 1):
            return
        try:
            if position.part == 0:
                group.log.begin_snapshot(position.last_index, last_term)
                if not self._drop_for_snapshot(group_id):
                    self._deferred[group_id] = peer, payload
                    out.commit = True
                    return
            assert not self.is_removing(group_id), "the old records are gone before a part is stored"
            self.store.store(keys, records, WriteKind.URGENT)
            if is_last:
                group.log.end_snapshot()
                self._changes.invalidate()
        except ReadOnly:
            if position.part and previous is not None:
                self._stored[group_id], self._refused[group_id] = previous, (peer, payload)
            return
        except CorruptionError:
            return
        if is_last:
            self._acknowledge_snapshot(group, peer, position, output)
        else:
            self._stored[group_id] = position
        head = pack_head(frames.SNAPSHOT_ANSWER, space=group_id, batch=0, epoch=self._topology.epoch)
        acknowledge = partial(self._acknowledge_part, peer, head + _POSITION.pack(*position), len(payload))
        self._waiters.when_durable(self._engine.applied_lsn, acknowledge)
        out.commit = True

    def _drop_for_snapshot(self, group_id: int) -> bool:
        """Start removing a group's records as :meth:`drop` does, but use range deletions if they are corrupt.

        The replica cannot wait for the leader's permission to rebuild. That needs all other members to be voters, and
        the promotion of a learner may need this replica.
        """
        try:
            return self.drop(group_id)
        except CorruptionError:
            self._removals[group_id] = self._new_removal(group_id)
            return False

    def _new_removal(self, group_id: int) -> RangeRemoval:
        return RangeRemoval(self._engine, self.store.key_ranges(group_id), _MAX_PURGED_KEYS, many_keys=1)

    def _acknowledge_part(
        self, peer: NodeIndex, frame: bytes, size_bytes: int, durable: bool, now: float, out: Effects
    ) -> None:
        if durable:
            self.pacer.incoming.acknowledge(peer, frame, size_bytes, now, out)

    def removal_due_at(self) -> float:
        """Return the time at which :meth:`continue_removals` has work to do."""
        return self._remove_at if self._removals else inf

    def continue_removals(self, now: float, output: Output, out: Effects) -> None:
        """Remove more of one group's old data, if the pause after the previous step is over."""
        if self._removals and now >= self._remove_at:
            self._remove_at = self.pacer.charge(now, _PURGE_SLICES, WorkKind.TRANSFER)
            group_id, removal = next(iter(self._removals.items()))
            self._advance_removal(group_id, removal.step, output, out)
            out.commit = True

    def _advance_removal(self, group_id: int, remove: Callable[[], bool], output: Output, out: Effects) -> None:
        try:
            if not remove():
                return
        except ReadOnly:
            return
        except CorruptionError:
            # A snapshot waits for the range deletions, which follow a commit. In other cases, the next call to
            # ``drop`` starts again and raises the error to a caller that can handle it.
            if group_id in self._deferred:
                return
        del self._removals[group_id]
        if group_id in self._deferred:
            peer, payload = self._deferred.pop(group_id)
            self.handle_part(peer, group_id, payload, output, out)

    def _acknowledge_snapshot(self, group: Group, peer: NodeIndex, position: SnapshotPosition, output: Output) -> None:
        """Report that the log matches the leader's up to the end of the snapshot, so that replication resumes there."""
        group.commit_index = max(group.commit_index, position.last_index)
        accepted = AppendResponse(
            position.term, position.last_index, True, learner_generation=group.log.learner_generation
        )
        after_lsn = max(group.log.hard_state_lsn, group.log.append_lsn)
        output.messages.append(Outgoing(group.group_id, peer, accepted, after_lsn))

    def handle_commit(self, tick: Tick, output: Output, out: Effects) -> None:
        """Acknowledge the parts that have become durable. After a failed log append, snapshots must be resent."""
        self._waiters.take(tick, out)
        if tick.append_failed:
            self._stored.clear()
            self._deferred.clear()
            # The rollback may have restored a log that needs its data. If it has not, ``drop`` is called again.
            self._removals.clear()
        elif self._removals:
            # A removal can finish at once only if no write is queued, which is likely after a commit.
            group_id, removal = next(iter(self._removals.items()))
            self._advance_removal(group_id, removal.drop_ranges, output, out)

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
        if not group.log.is_complete:
            group.log.clear()
            group.commit_index = 0
        try:
            return bool(group.log.applied_index) or self.drop(group.group_id)
        except CorruptionError:
            return self.store.drop_without_reading(group.group_id)

    def recover(self, group_id: int) -> None:
        """Drop the data of an incomplete snapshot when a replica starts.

        Raises:
            ReadOnly: The disk is full.
            CorruptionError: The data to drop is corrupt.
        """
        log = self._groups[group_id].log
        if log.applied_index < log.first_index - 1 or (log.learner_generation and not log.applied_index):
            self.drop(group_id)

    def drop(self, group_id: int) -> bool:
        """Start removing all local records of a group, and return whether none is left.

        If the result is False, the removal continues in the background. Nothing may be stored in the group while
        :meth:`is_removing` is true.

        Raises:
            ReadOnly: The disk is full.
            CorruptionError: The data to drop is corrupt.
        """
        self._stored.pop(group_id, None)
        self._deferred.pop(group_id, None)
        if group_id not in self._removals:
            removal = self._new_removal(group_id)
            if removal.step():
                return True
            self._removals[group_id] = removal
        return False

    def is_removing(self, group_id: int) -> bool:
        """Return whether a group's old records are being removed."""
        return group_id in self._removals


def _covers_snapshot(group: Group, position: SnapshotPosition, last_term: int) -> bool:
    """Return whether the follower's log already has the snapshot's last entry."""
    return group.log.match_term(position.last_index, last_term)


def read_part(payload: bytes) -> tuple[SnapshotPosition, int, bool, list[bytes], list[bytes]]:
    """Decode a snapshot part into its position, the last entry's term, the last-part flag, the keys and the records.

    Raises:
        PeerProtocolError: The payload is malformed.
    """
    try:
        position = SnapshotPosition(*_POSITION.unpack_from(payload))
        last_term, is_last = _PART_HEADER.unpack_from(payload, _POSITION.size)
        keys, end = unpack_full_column(payload, _POSITION.size + _PART_HEADER.size)
        records, end = unpack_full_column(payload, end)
    except (struct_error, ColumnError) as error:
        raise PeerProtocolError(f"invalid snapshot part: {error}") from error
    if len(keys) != len(records) or end != len(payload):
        raise PeerProtocolError("a snapshot part must have one record per key and no trailing bytes")
    return position, last_term, is_last, keys, records
