"""This node's Raft replicas. This module delivers their messages, drives their timers and applies their entries.

A *tick* holds the time and the input for one step of the node. A replica has *lost votes* if its on-disk record of the
votes that it cast is missing or out of date, for example after the data directory was emptied or restored. Such a
replica is a *learner* until the leader promotes it (see :mod:`kvbus.consensus.quorum`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import filterfalse
from math import inf
from random import Random

from kvbus.consensus.group import Group
from kvbus.consensus.leader import Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendEntries, AppendResponse, Output, TimeoutNow
from kvbus.core.tick import Effects, Tick, next_period
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.mode import ModeContext
from kvbus.wire.peer_frames import HEAD_BYTES, Head
from kvbus.wire.raft_frames import (
    unpack_beat_answers,
    unpack_beats,
    unpack_message,
)
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.corrupt_replicas import CorruptReplicas
from kvbus_modes.cp.raft.entries import Applied, Outcome, apply, deletion, removal
from kvbus_modes.cp.raft.expiry import Expiry
from kvbus_modes.cp.raft.leader_transfer import LeaderTransfer
from kvbus_modes.cp.raft.log_budget import keep_within_budget
from kvbus_modes.cp.raft.outbox import Outbox
from kvbus_modes.cp.raft.receipt_keys import ReceiptKeys
from kvbus_modes.cp.raft.snapshots import Snapshots
from kvbus_modes.cp.rebalancing.replica_moves import ReplicaMoves
from kvbus_modes.cp.requests.calls import MODE
from kvbus_modes.cp.requests.counters import Receipts

TIMING = Timing()
_LOSS_BITS = 16
"""The number of low bits in a learner's start number that are used as a counter.

The counter records how often the replica has lost its state since the node started.
"""
_BACKGROUND_SECONDS = 0.03
_APPLY_BATCH_BYTES = 32 << 10
"""Committed entries are applied immediately once their total size reaches this limit.

A smaller batch is applied at the next poll, or earlier if a client is waiting for it.
"""
OnCommitted = Callable[[Group, float, Effects], bool]
"""Called when a group that this node leads has entries to apply. Returns whether any write is waiting for them."""
OnApplied = Callable[[Group, int, Sequence[list[Outcome]], float, Effects], None]
"""Called after entries are applied, with the index of the first entry, the outcomes of each entry, and the time."""


class Replicas:
    """All Raft groups that this node is a member of. A group's number is that of its first partition."""

    def __init__(self, context: ModeContext, on_committed: OnCommitted, on_applied: OnApplied) -> None:
        self._me = context.me
        self.engine = context.engine
        self._links = context.links
        self._on_committed, self._on_applied = on_committed, on_applied
        self._outbox = Outbox(context.engine, context.topology)
        log = context.engine.raft_log
        self._log = log
        # The replicas that may have lost votes and whose demotion to learner is not in the log yet.
        self._unrecorded_lost_votes: dict[int, None] = {}
        # The commit log position (LSN) that must be durable for the demotions to learner to be on disk.
        self._lost_votes_lsn: Lsn | None = None
        self._context = context
        self.groups: dict[int, Group] = {}
        self.leader_transfer = LeaderTransfer(context, self.groups)
        spaces = [keyspace for keyspace in context.keyspaces.values() if keyspace.mode == MODE]
        self.receipt_keys = ReceiptKeys(context.topology.partitions, context.all_support, context.peer_supports)
        self.snapshots = Snapshots(
            context.engine,
            self.groups,
            spaces,
            context.topology,
            context.changes,
            context.pacer,
            receipt_keys=self.receipt_keys,
        )
        self._start = context.incarnation << _LOSS_BITS
        self.moves = ReplicaMoves(context, self.groups, self.snapshots, self._new_group, self._log_of, self._store)
        # The groups with writes that are not durable yet.
        self._unsynced: dict[int, None] = {}
        # The time of the next poll. All groups are polled together, so that heartbeats to one peer share a frame.
        self.poll_at = self._polled_at = 0.0
        # The earliest possible time of the next poll. Idle groups are polled less often.
        self._earliest_poll_at = 0.0
        # The next time to run background work, such as moves and expiry. If it is infinite, the next poll runs it.
        self.background_at, self._is_moves_turn = inf, False
        # The earliest time for the next step of the scans for expired and corrupt records.
        self._scans_at = 0.0
        # The node's time, and the time that has certainly passed. They differ only while the time is unconfirmed.
        self.wall_ms = self.confirmed_ms = 0
        self.corrupt = CorruptReplicas(context, self.groups, self.snapshots.key_prefixes)
        self._expiry = Expiry(context.engine, self.snapshots.user_prefixes, self.corrupt.suspect)
        self._receipts = Receipts(context.engine, self.snapshots.user_prefixes, self.receipt_keys)
        # The groups whose committed entries this node cannot apply.
        self._apply_blocked: dict[int, None] = {}
        # Whether the logs are within their memory budget. If they are not, a replica that cannot apply its entries
        # stops accepting new ones.
        self._has_room = True

    def begin(self, now: float, output: Output) -> None:
        """Start all replicas and their election timers."""
        may_have_lost_votes = self._log.lost_votes or self._context.is_rebuilding or self._context.is_copy
        self.moves.apply_topology(now, output, may_have_lost_votes=may_have_lost_votes)
        if may_have_lost_votes:
            self._unrecorded_lost_votes = dict.fromkeys(self.moves.replicas_with_votes())

    def _new_group(self, number: int, members: Sequence[NodeIndex], place: int, now: float) -> Group:
        """Start a replica from its log."""
        group = self.groups[number] = Group(
            number,
            self._me,
            members,
            self._log,
            now,
            random=Random(f"{self._me} {self._context.incarnation} {number}"),
            timing=TIMING,
            start=self._start,
            place=place,
        )
        if self.engine.applied_lsn > self.engine.durable_lsn:
            # The state that the replica has just loaded may not be durable, so its votes and acknowledgements wait.
            group.log.state_lsn = self.engine.applied_lsn
        if self.moves.source.cancel_removal(number):
            # The data directory was restored from a time before the replica moved back to this node. The replica's
            # later votes and entries are lost.
            self._unrecorded_lost_votes[number] = None
            self._record_lost_votes()
        with suppress(ReadOnly, CorruptionError):
            self.snapshots.recover(number)
        return group

    def _log_of(self, number: int, place: int = 0) -> GroupLog:
        return GroupLog(self._log, number, self._start, place)

    def process_tick(self, tick: Tick, output: Output, out: Effects) -> None:
        """Process a tick's disk events, link changes and timers."""
        self.wall_ms, self.confirmed_ms = tick.wall_ms, self._context.confirmed_ms(tick.wall_ms)
        if tick.persisted is not None or tick.append_failed:
            self._outbox.waiters.take(tick, out)
            self.snapshots.committed(tick, out)
            self.snapshots.try_range_deletions(output, out)
        if tick.append_failed:
            if self._lost_votes_lsn is not None:
                self._unrecorded_lost_votes, self._lost_votes_lsn = (
                    dict.fromkeys(self.moves.replicas_with_votes()),
                    None,
                )
            for group in self.groups.values():
                group.append_failed(tick.now, output)
            self._unsynced.clear()
            self.moves.target.append_failed()
            self.moves.source.append_failed()
        elif tick.persisted is not None and self._unsynced:
            for number in [each for each in self._unsynced if each in self.groups]:
                group = self.groups[number]
                group.persisted(tick.persisted, tick.now, output)
                if not group.log.is_unsynced(tick.persisted):
                    del self._unsynced[number]
        if tick.is_rebuilding:
            self._unrecorded_lost_votes, self.moves.target.may_have_lost_votes = (
                dict.fromkeys(self.moves.replicas_with_votes()),
                True,
            )
        if self._unrecorded_lost_votes or self._lost_votes_lsn is not None:
            self._record_lost_votes()
        for peer, is_up in tick.links:
            if is_up:
                for group in self.groups.values():
                    group.reconnected(peer, output)
        if tick.now >= self.background_at:
            self._run_background_work(tick.now, output, out)
        if tick.now >= self.poll_at:
            self._polled_at = tick.now
            durable, due_at = self.engine.durable_lsn, inf
            for number, group in self.groups.items():
                if group.log.learner and self._awaits_topology(group):
                    continue
                due_at = min(due_at, group.tick(tick.now, output))
                if group.log.is_unsynced(durable):
                    self._unsynced[number] = None
            self._has_room = keep_within_budget(group.log for group in self.groups.values())
            self.leader_transfer.return_to_preferred(tick.now, output)
            self.snapshots.send((), tick.now, out)
            if self.background_at == inf:
                self._run_background_work(tick.now, output, out)
            self._schedule_poll(tick.now, due_at)

    def _awaits_topology(self, group: Group) -> bool:
        """Return whether a learner is its group's only member according to a topology that may be outdated.

        Such a replica must not elect itself. The group may have moved or gained members since the data directory was
        copied, and no other member would take part in the election and notice that.
        """
        is_alone = len(self._context.topology.raft_voters[group.number]) == 1
        return is_alone and group.lead is None and not self._context.has_current_topology()

    def _run_background_work(self, now: float, output: Output, out: Effects) -> None:
        """Run one short step of background work. This is scheduled separately from the polling of the groups."""
        self.snapshots.send_due_part(now, out)
        self.snapshots.continue_removals(now, output, out)
        if now < self._scans_at:
            self.moves.poll(now, output, out)
        else:
            self._run_scans_and_moves(now, output, out)
        self.background_at = self._scans_at if now < self._scans_at else inf
        self.schedule_transfers()

    def schedule_transfers(self) -> None:
        """Make sure that background work runs when the next part of a snapshot, a move or a removal is due."""
        snapshots = self.snapshots
        self.background_at = min(self.background_at, self.moves.due_at(), snapshots.due_at, snapshots.removal_due_at())

    def _run_scans_and_moves(self, now: float, output: Output, out: Effects) -> None:
        are_both_due = self.moves.is_busy and self._expiry.is_scanning
        self._is_moves_turn = not self._is_moves_turn
        if self._is_moves_turn or not are_both_due:
            self.moves.poll(now, output, out)
        if not (self._is_moves_turn and are_both_due):
            self._remove_expired(now, output)
        while self.snapshots.corrupt:
            self.corrupt.suspect(self.snapshots.corrupt.popitem()[0])
        for number in self.corrupt.poll(now, output, out):
            self._apply_blocked.pop(number, None)
            self.mark_unsynced(number)
        is_removing = self._expiry.is_scanning or self._receipts.is_scanning
        is_busy = is_removing or self.moves.is_busy or self.corrupt.is_scanning
        self._scans_at = now + _BACKGROUND_SECONDS if is_busy else now

    def _schedule_poll(self, now: float, due_at: float) -> None:
        """Schedule the next poll. ``due_at`` is the time of the earliest timer of any group.

        Regular polls are aligned to multiples of their interval, but a timer fires at its exact time. Nodes on one
        machine share a clock, so aligned timers would make them start their elections simultaneously.
        """
        self._earliest_poll_at = next_period(now, TIMING.heartbeat)
        later = next_period(now, TIMING.quiet)
        is_busy = due_at < later or self._apply_blocked or self.background_at < inf
        self.poll_at = self._earliest_poll_at if is_busy else later
        if now < due_at:
            self.poll_at = min(self.poll_at, due_at)

    def _record_lost_votes(self) -> None:
        """Record in the log which replicas have become learners. On a full disk, later ticks retry."""
        if self._unrecorded_lost_votes:
            self._unrecorded_lost_votes = {
                each: None for each in self._unrecorded_lost_votes if not self._demote_to_learner(each)
            }
            self._lost_votes_lsn = None if self._unrecorded_lost_votes else self.engine.applied_lsn
        if self._lost_votes_lsn is not None and self._lost_votes_lsn <= self.engine.durable_lsn:
            self._lost_votes_lsn = None

    def _demote_to_learner(self, number: int) -> bool:
        """Demote a replica to a learner. Return False if a full disk prevented the log from recording it."""
        try:
            if (group := self.moves.replicas_with_votes().get(number)) is not None:
                group.log.demote()
        except ReadOnly:
            return False
        return True

    def handle_frame(self, peer: NodeIndex, head: Head, frame: bytes, now: float, output: Output) -> None:
        """Handle a peer's Raft frame, which concerns one group or several.

        A message is ignored in any of these cases:

        - This node has no replica of the group.
        - The sender is not a member of the group.
        - The sender's topology is newer than this node's.
        - The sender's topology is too old to be valid, because replicas have been lost since then.
        """
        payload, topology = frame[HEAD_BYTES:], self._context.topology
        if not topology.state.least <= head.epoch <= topology.epoch:
            return
        if head.kind == frames.RAFT:
            message, number = unpack_message(payload), head.space
            group = self.groups.get(number)
            if group is None or not self._is_member(peer, number, head.epoch):
                return
            if type(message) is AppendEntries and not self._prepare_append(group, message):
                return
            if type(message) is not TimeoutNow or number not in self._apply_blocked:
                group.step(peer, message, now, output)
                if type(message) is not AppendResponse or group.lead is None:
                    self.mark_unsynced(number)
            return
        found = unpack_beats(payload) if head.kind == frames.BEATS else unpack_beat_answers(payload)
        for number, message in found:
            if (group := self.groups.get(number)) is not None and self._is_member(peer, number, head.epoch):
                group.step(peer, message, now, output)

    def _is_member(self, peer: NodeIndex, number: int, epoch: int) -> bool:
        """Return whether ``peer`` is a member of the group now, and was already a member in the topology ``epoch``.

        ``epoch`` comes from the peer's frame. A replica can move away from a node and later move back. If that node has
        missed both moves, its Raft state is obsolete and its messages must be ignored.
        """
        topology = self._context.topology
        if number >= topology.partitions or peer not in topology.raft_voters[number]:
            return False
        move = topology.state.moves.get(number)
        return move is None or move.target != peer or epoch >= move.epoch

    def _prepare_append(self, group: Group, message: AppendEntries) -> bool:
        """Prepare for a leader's entries, and return whether the replica can accept them."""
        if group.number in self._apply_blocked and not self._has_room:
            return False
        if not message.previous_index:
            try:
                return self.snapshots.drop_partial(group, message.term)
            except ReadOnly:
                return False
        return True

    def perform(self, output: Output, now: float, out: Effects) -> None:
        """Apply the entries that are due, and then send the groups' messages.

        Entries are applied in batches, because a batch costs little more than one entry and shares an fsync. While
        clients watch keys on this node, entries are applied immediately.
        """
        is_due = now == self._polled_at or self._context.changes.is_on
        while output.advanced:
            advanced, output.advanced = output.advanced, {}
            for number in advanced:
                if (group := self.groups.get(number)) is None:
                    continue
                # If a group has only one replica, that replica applies entries immediately. If it waited and the disk
                # filled up, it could not apply the entries and so could not serve reads.
                is_awaited = group.lead is not None and (
                    not group.lead.followers or self._on_committed(group, now, out)
                )
                if is_awaited or group.confirmed or is_due or group.log.fresh_bytes >= _APPLY_BATCH_BYTES:
                    self.apply(group, now, output, out)
                elif self._earliest_poll_at < self.poll_at:
                    self.poll_at = self._earliest_poll_at
        if output.messages:
            self._outbox.send(output.messages, out)
            output.messages.clear()
        if output.lacking:
            self.snapshots.send(output.lacking, now, out)
            output.lacking.clear()
        if self.engine.applied_lsn > self.engine.durable_lsn:
            out.commit = True

    def apply(self, group: Group, now: float, output: Output, out: Effects) -> None:
        """Apply a group's committed entries and report their outcomes."""
        number, first = group.number, group.log.applied + 1
        if first > group.applicable or (first == 1 and self.snapshots.is_removing(number)):
            return
        try:
            applied = self._store(number, group.log, group.applicable)
        except (ReadOnly, CorruptionError) as error:
            if isinstance(error, CorruptionError):
                self.corrupt.suspect(number)
            # The group's next tick retries.
            self._apply_blocked[number] = None
            self.leader_transfer.transfer_away(number, now, output)
            return
        self._apply_blocked.pop(number, None)
        group.log.fresh_bytes = 0
        self._on_applied(group, first, applied.outcomes, now, out)
        group.applied(output)

    def tick(self, number: int, now: float, output: Output) -> None:
        """Run a group's timers now, so that it confirms new reads.

        This may append the entry that promotes a learner.
        """
        group = self.groups[number]
        group.tick(now, output)
        if group.log.is_unsynced(self.engine.durable_lsn):
            self.mark_unsynced(number)

    def mark_unsynced(self, number: int) -> None:
        """Record that a group may have written to the log, so that the group is notified when the write is durable."""
        self._unsynced[number] = None
        if self._earliest_poll_at < self.poll_at:
            self.poll_at = self._earliest_poll_at

    def serving(self, number: int) -> Group | None:
        """Return this node's replica of a group. Return None if it has none, or if this node is a witness (no data)."""
        return None if self._context.topology.witnesses >> self._me & 1 else self.groups.get(number)

    def is_voter(self, number: int) -> bool:
        """Return whether this node has a replica of the group that has lost neither votes nor data."""
        group = self.groups.get(number)
        return group is not None and group.log.is_whole and not group.log.learner

    def learners(self) -> int:
        """Return the number of groups in which this node has lost votes or data."""
        return sum(not self.is_voter(number) for number in self.groups) + self.moves.incomplete_takeovers()

    def _remove_expired(self, now: float, output: Output) -> None:
        if self.leader_transfer.is_witness:
            return
        led = [number for number, group in self.groups.items() if group.accepts_proposals(now)]
        expired = self._expiry.poll(led, self.confirmed_ms)
        obsolete = self._receipts.find_obsolete(led, self.confirmed_ms)
        for entry, (number, keys) in ((removal, expired), (deletion, obsolete)):
            if keys:
                # On a full disk, the records remain until the next scan.
                with suppress(ReadOnly):
                    self.groups[number].propose([entry(keys, self.confirmed_ms)], output)
                    self.mark_unsynced(number)

    def collection_lag_seconds(self) -> int:
        """Return how long the oldest expired record or obsolete receipt has waited in the led groups."""
        return int(max(self._expiry.lag_ms(self.confirmed_ms), self._receipts.lag_ms(self.confirmed_ms))) // 1000

    def leading(self) -> int:
        """Return how many groups this node leads."""
        return sum(group.lead is not None for group in self.groups.values())

    def leaders(self) -> dict[int, NodeIndex]:
        """Return the leader of each partition whose leader this node knows."""
        leaders = {number: group.leader for number, group in self.groups.items() if group.leader is not None}
        group_of = self._context.topology.raft_group_of
        return {partition: leaders[number] for partition, number in enumerate(group_of) if number in leaders}

    def leader_changes(self) -> int:
        """Return the number of leader changes that this node has observed."""
        return sum(group.leader_changes for group in self.groups.values())

    def leaderless(self) -> int:
        """Return the number of groups whose leader this node does not know."""
        return sum(group.leader is None for group in self.groups.values())

    def _store(self, number: int, log: GroupLog, last: int) -> Applied:
        """Apply a log's entries up to index ``last`` to the storage engine."""
        first = log.applied + 1
        if self.leader_transfer.is_witness:
            self._log.apply(number, last, [], [])
            return Applied({}, [], inf)
        applied = apply(log.entries(first, last), first, self.engine.multi_get)
        keys, records = self.snapshots.without_dropped(list(applied.records), list(applied.records.values()))
        self._log.apply(number, last, keys, records)
        if applied.expires_at_ms < inf or self._context.changes.is_on:
            user_keys = list(filterfalse(self.receipt_keys.is_receipt, keys))
            if applied.expires_at_ms < inf:
                self._expiry.record_writes(number, user_keys, [applied.records[key] for key in user_keys])
            if self._context.changes.is_on:
                self._context.changes.add(user_keys)
        if removed := applied.removed:
            self.engine.purge(removed)
        return applied
