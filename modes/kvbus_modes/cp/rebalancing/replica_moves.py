"""Starts, stops and moves this node's Raft replicas when the topology changes.

A move transfers a replica from its previous owner (the *source*) to its new owner (the *target*). A *learner* is a
replica that may have lost its entries or its record of the votes that it cast (see :mod:`kvbus.consensus.quorum`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from kvbus.consensus.group import Group
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import Output
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects
from kvbus.core.topology.changes import partitions_to_copy, source_of
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.raft.snapshots import Snapshots
from kvbus_modes.cp.rebalancing.source import TransferSource
from kvbus_modes.cp.rebalancing.target import IncomingReplica, TransferTarget

NewGroup = Callable[[int, Sequence[NodeIndex], int, float], Group]


class ReplicaMoves:
    """Keeps ``groups`` consistent with the topology. ``new_group`` starts a replica from this node's log."""

    def __init__(
        self,
        context: ModeContext,
        groups: dict[int, Group],
        snapshots: Snapshots,
        new_group: NewGroup,
        log_of: Callable[[int, int], GroupLog],
        store: Callable[[int, GroupLog, int], object],
    ) -> None:
        topology = self._topology = context.topology
        self._me, self._links = context.me, context.links
        self._groups = groups
        self._snapshots = snapshots
        self._new_group, self._log_of = new_group, log_of
        # Maps each group to the topology epoch of the move that brought its replica here, or to 0 if there was no move.
        self._move_epochs: dict[int, int] = {}
        # The groups that this process has reported as copied, which allows the topology to make this node their owner.
        self._offered: set[int] = set()
        self._known = context.engine.raft_log.groups
        self.target = TransferTarget(context.engine, context.links, snapshots, store, lambda: topology.epoch)
        self.source = TransferSource(context.me, topology, context.engine, groups, snapshots, log_of)

    def apply_topology(self, now: float, output: Output, *, may_have_lost_votes: bool = False) -> list[int]:
        """Start, stop and reconfigure replicas to match the topology, and return the groups that were stopped.

        ``may_have_lost_votes`` is True if the node may have lost its on-disk record of the votes that it cast. A
        replica whose transfer is incomplete then starts as a learner.
        """
        topology, stopped = self._topology, list[int]()
        self.source.release_transferred()
        self.target.may_have_lost_votes |= may_have_lost_votes
        incoming = set(partitions_to_copy(topology.state, self._me))
        for number in dict.fromkeys(topology.raft_group_of):
            owners, move = topology.raft_voters[number], topology.state.moves.get(number)
            place = move.epoch if move is not None and move.target == self._me else 0
            if place and number in self._groups and self._move_epochs.get(number) != place:
                # This node missed the topology in which the replica moved away, and the replica is now moving back. The
                # local copy is obsolete.
                self._groups.pop(number).stop(now, output)
                stopped.append(number)
            if self._me in owners and number in self._groups:
                self._groups[number].set_members(owners, now, output)
            elif self._me in owners:
                # A node that may have lost votes normally starts as a learner and is rebuilt by the leader. A group
                # with one replica has no other member to do that, so its replica is still copied from the previous
                # owner.
                is_lost = move is None or move.source is None or (may_have_lost_votes and len(owners) > 1)
                log = self._log_of(number, place)
                if is_lost or not place or not log.learner or log.has_taken_over:
                    self._start_replica(number, owners, place, now)
                else:
                    self._start_transfer(number, place)
            elif number in incoming and number not in self._groups:
                self._start_transfer(number, 0)
            elif (
                number in self._groups
                or number in self.target.transfers
                or (number not in self.source.stopped and self._has_local_state(number))
            ):
                self.target.transfers.pop(number, None)
                group = self._groups.pop(number, None)
                if group is not None:
                    group.stop(now, output)
                    stopped.append(number)
                if move is None or move.source != self._me:
                    self.source.left_over[number] = None
                    continue
                places = [self._me if owner == move.target else owner for owner in owners]
                self.source.stopped[number] = group or self._new_group(number, places, 0, now)
                self._groups.pop(number, None)
        return stopped

    def _start_replica(self, number: int, owners: Sequence[NodeIndex], place: int, now: float) -> None:
        """Start participating in a group."""
        self.target.transfers.pop(number, None)
        self.source.absent.pop(number, None)
        self._move_epochs[number] = place
        self._offered.discard(number)
        self._groups[number] = self._new_group(number, owners, place, now)
        self._record_takeovers()

    def _record_takeovers(self) -> None:
        """Record in the log that each replica that has moved to this node has joined its group.

        Every poll repeats this, because the write may fail or be rolled back when the disk is full.
        """
        for number in self._topology.state.moves:
            if number in self._groups:
                with suppress(ReadOnly):
                    self._groups[number].log.record_takeover()

    def replicas_with_votes(self) -> dict[int, Group]:
        """Return the running replicas, and the stopped replicas whose new owner has not taken over yet.

        A stopped replica is included because its term and vote will be passed on to the new owner.
        """
        return self.source.stopped | self._groups

    def incomplete_takeovers(self) -> int:
        """Return the number of replicas that are changing owner and for which this node may have lost data.

        Neither end of a move runs the replica during the takeover, so the running replicas do not show such a loss.
        """
        # After a restart, the target may no longer have the copy that made it the owner.
        count = sum(bool(copy.place) and copy.is_inherited for copy in self.target.transfers.values())
        for number, move in self._topology.state.moves.items():
            if move.source == self._me and self._topology.raft_group_of[number] == number:
                group = self.source.stopped.get(number)
                count += group is None or bool(group.log.learner) or not group.log.is_whole
        return count

    @property
    def is_busy(self) -> bool:
        """Whether any replica is being copied to this node or removed from it."""
        return bool(self.target.transfers or self.source.left_over)

    def due_at(self) -> float:
        """Return the time at which a transfer or a removal continues."""
        return min(self.target.due_at(), self.source.due_at())

    def poll(self, now: float, output: Output, out: Effects) -> None:
        """Advance the incoming transfers and the removal of replicas that have moved away."""
        was_full = bool(self.source.left_over)
        for number in self.target.poll(self._sources(), now, out):
            self._start_replica(
                number, self._topology.raft_voters[number], self._topology.state.moves[number].epoch, now
            )
        self._record_takeovers()
        self.source.close_idle_snapshot(now)
        self.source.serve_deferred(now, out)
        self.source.remove_some(now, out)
        if was_full and not self.source.left_over:
            self.apply_topology(now, output)

    def has_copied(self, partition: int) -> bool:
        """Return whether the partition's replica has been copied, except for its latest entries.

        Only the first partition of a Raft group has a replica to copy. The result is True for the other partitions.
        """
        is_done = self.target.has_copied(partition) or self._has_nothing_to_copy(partition)
        if is_done and self._keeps_quorum(partition):
            self._offered.add(partition)
            return True
        return self._topology.raft_group_of[partition] != partition

    def _has_nothing_to_copy(self, number: int) -> bool:
        """Return whether this node replaces a force-removed owner, and no remaining owner can supply the data.

        If all members are learners, as in a new group, they cannot elect a leader until every member responds. This
        node therefore joins as an empty learner instead of waiting for data. This is safe: the election needs every
        member's vote, so the most complete log wins.
        """
        copy, owners = self.target.transfers.get(number), mask_of(self._topology.owners[number])
        if copy is None or copy.is_moving or copy.is_corrupt or not owners & ~self._topology.living:
            return False
        return copy.empty_sources != 0 and not owners & self._topology.living & ~copy.empty_sources

    def _keeps_quorum(self, number: int) -> bool:
        """Return whether a group can still commit once this node is a member.

        Adding a member can raise the quorum size. The new member starts as a learner, and a learner counts towards a
        quorum only if all members respond.
        """
        state, members = self._topology.state, self._topology.raft_voters[number]
        if any(owner not in state.goal[number] for owner in state.owners[number]):
            # This node replaces an owner, so the group keeps its size.
            return True
        reachable = sum(self._links.reachable() >> member & 1 for member in members)
        return reachable >= min(len(members), (len(members) + 1) // 2 + 1)

    def has_taken(self, partition: int) -> bool:
        """Return whether the partition's replica is running on this node.

        Only the first partition of a Raft group has a replica. The result is True for the other partitions.
        """
        return self._topology.raft_group_of[partition] != partition or partition in self._groups

    def holds_nothing(self) -> bool:
        """Return whether this node has no replicas and no data left over from removed ones."""
        return not (self._groups or self.source.stopped or self.source.left_over)

    def _has_local_state(self, number: int) -> bool:
        if number in self.source.absent:
            return False
        if number in self.source.left_over or number in self._known() or self._snapshots.has_records(number):
            return True
        self.source.absent[number] = None
        return False

    def _start_transfer(self, number: int, place: int) -> None:
        """Start copying a replica, unless data from an earlier replica of the group must be removed first."""
        known, is_moving = self.target.transfers.get(number), self._move_source(number) is not None
        if known is not None and known.place == place:
            # The source may have been force-removed in the meantime.
            known.is_moving = is_moving
        elif number not in self.source.left_over:
            self.source.absent.pop(number, None)
            log = self._log_of(number, place)
            if log.learner and not log.applied:
                # Drop leftover records. The node may have stopped while it was removing an earlier replica of this
                # group.
                with suppress(ReadOnly, CorruptionError):
                    self._snapshots.drop(number)
            self.target.transfers[number] = IncomingReplica(
                log, place, is_moving=is_moving, is_inherited=number not in self._offered
            )

    def _sources(self) -> dict[int, Sequence[NodeIndex]]:
        """Map each incoming replica to the nodes that can supply its data, with the previous owner first."""
        sources: dict[int, Sequence[NodeIndex]] = {}
        for number in self.target.transfers:
            move_source = self._move_source(number)
            others = [owner for owner in self._topology.owners[number] if owner not in (move_source, self._me)]
            sources[number] = others if move_source is None else [move_source, *others]
        return sources

    def _move_source(self, number: int) -> NodeIndex | None:
        """Return the node whose replica moves here.

        Return None if that node's replica is lost, or if this node's replica is an addition to the group.
        """
        state = self._topology.state
        move = state.moves.get(number)
        return source_of(state, number, self._me) if move is None else move.source
