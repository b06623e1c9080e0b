"""Hinted handoff, which delivers the records that this node holds for other nodes once those nodes are reachable.

Every local record in a partition that this node does not own is a hint. An owner receives the records as soon as it
reconnects. This node removes the records once all owners have them. A record that is written during the handoff stays
until a later pass delivers it.

A partition of a keyspace is identified by the ``prefix`` of its keys in the storage engine.
"""

from collections.abc import Generator, Mapping, Sequence

from kvbus.core.keyspace import AFTER_ALL, Keyspace, partition_of_key
from kvbus.core.pacing import REMOVED_KEYS_PER_SLICE, WorkKind
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Pairs
from kvbus.ports.mode import ModeContext
from kvbus.store.engine_ranges import take_slice, unzip
from kvbus.store.range_removal import MANY_KEYS
from kvbus_modes.ap.frames import fitting_prefix
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.background import (
    NEXT_STEP,
    BackgroundTasks,
    PeerCannotServe,
    PeerCorrupt,
    PeerRequest,
    Work,
    redirect_to,
)
from kvbus_modes.ap.repair.reconciliation import Direction
from kvbus_modes.ap.repair.salvage import send_readable
from kvbus_modes.ap.repair.sending import BATCH_KEYS, fitting_pairs, present_pairs, write_to
from kvbus_modes.ap.replica.store import Replica

_TASK = "fallback copies"
_RANGE_DELETION_ATTEMPTS = 64
_MAX_BACKOFF_SECONDS = 64.0
# The first pause is a second.
_NO_BACKOFF = 0.0, 0.5


class HintedHandoff:
    """Tracks the partitions for which this node may hold hints, and the owners that have received all of them."""

    def __init__(
        self,
        context: ModeContext,
        keyspaces: Mapping[str, Keyspace],
        replica: Replica,
        background_tasks: BackgroundTasks,
        anti_entropy: AntiEntropy,
    ) -> None:
        self._me = context.me
        self._links = context.links
        self._metrics = context.metrics
        self._replica = replica
        self._background_tasks = background_tasks
        self._keyspaces = keyspaces
        self._anti_entropy = anti_entropy
        # Maps each partition that has moved away from this node to its new owner. This node compares its replica
        # with the new owner's instead of sending it every record.
        self._targets: dict[bytes, NodeIndex] = {}
        self._topology = context.topology
        self._owners = self._owners_elsewhere()
        # Maps each partition to the mask of the nodes that have received all its local records. This node's own bit is
        # set once it has scanned the partition. After a restart, every partition must be scanned.
        self._delivered_to: dict[bytes, NodeMask] = dict.fromkeys(self._owners, 0)
        # Whether another pass is needed, because something has happened since the current pass began.
        self._is_due = False
        self._now = 0.0
        # The number of times that a failed log append has rolled back changes.
        self._rollbacks = 0
        # While one owner is unreachable, each new write causes its whole partition to be resent to the other owners. A
        # backoff limits these resends. This maps each affected partition to the time of the next resend and the current
        # backoff.
        self._resend_backoff: dict[bytes, tuple[float, float]] = {}

    def apply_topology(self) -> None:
        """Apply a newer topology. Keep the records of partitions that this node now owns, and hand off the others."""
        before, self._owners = self._owners, self._owners_elsewhere()
        for partition, move in self._topology.state.moves.items():
            prefixes = [keyspace.engine_head(partition) for keyspace in self._keyspaces.values()]
            if move.source == self._me and prefixes and prefixes[0] not in before:
                self._targets.update(dict.fromkeys(prefixes, move.target))
        self._targets = {
            prefix: target for prefix, target in self._targets.items() if target in self._owners.get(prefix, ())
        }
        self._delivered_to = {
            prefix: self._delivered_to.get(prefix, 0) if before.get(prefix) == owners else 0
            for prefix, owners in self._owners.items()
            if prefix in self._delivered_to or before.get(prefix) != owners
        }

    def _owners_elsewhere(self) -> dict[bytes, tuple[NodeIndex, ...]]:
        """Map each partition to its owners, leaving out the partitions that this node owns or will own."""
        state = self._topology.state
        by_prefix: dict[bytes, tuple[NodeIndex, ...]] = {}
        for partition, owners in enumerate(state.owners):
            if self._me not in owners and self._me not in state.goal[partition]:
                by_prefix |= {keyspace.engine_head(partition): owners for keyspace in self._keyspaces.values()}
        return by_prefix

    def start_due_tasks(self, tick: Tick, out: Effects) -> None:
        """Start sending reachable owners the records that they do not have yet."""
        self._now = tick.now
        if tick.links:
            self._resend_backoff.clear()
        for prefix in sorted(self._replica.changes.written & self._owners.keys()):
            self._delivered_to.setdefault(prefix, 0)
        self._is_due = True
        if self._delivered_to and self._me not in self._background_tasks.peers(_TASK):
            self._background_tasks.start(_TASK, self._me, self._hand_off_all(), out, kind=WorkKind.TRANSFER)

    def rescan_after_rollback(self) -> None:
        """Schedule a scan of all partitions after a rollback, which may have restored removed records."""
        self._delivered_to = dict.fromkeys(self._owners, 0) | self._delivered_to
        self._rollbacks += 1

    def pending(self) -> int:
        """Return the number of partitions that may hold records awaiting handoff."""
        return len(self._delivered_to.keys() | self._replica.changes.written & self._owners.keys())

    def _hand_off_all(self) -> Work:
        while self._is_due:
            self._is_due = False
            for prefix in list(self._delivered_to):
                if prefix not in self._delivered_to:
                    continue
                try:
                    yield from self._hand_off_or_salvage(prefix)
                except CorruptionError, ReadOnly, PeerCannotServe:
                    # The partition is retried in a later pass, so that it does not block the others.
                    continue
        return b""

    def _hand_off_or_salvage(self, prefix: bytes) -> Generator[PeerRequest | None, bytes]:
        try:
            yield from self._hand_off_partition(prefix)
        except PeerCorrupt:
            # The new owner's replica is corrupt and cannot be compared, so send the records to all owners instead.
            self._targets.pop(prefix, None)
        except CorruptionError:
            if prefix in self._owners:
                yield from self.discard_corrupt(prefix, self._owners[prefix])
                self._replica.changes.written.discard(prefix)
                self._targets.pop(prefix, None)
                self._mark_empty(prefix)

    def _read_batch(self, prefix: bytes, start: bytes) -> Pairs:
        return take_slice(self._replica.iterate(start, prefix + AFTER_ALL), BATCH_KEYS)[0]

    def _mark_empty(self, prefix: bytes) -> None:
        self._delivered_to.pop(prefix, None)
        self._replica.empty_partitions.add(prefix)

    def discard_corrupt(self, prefix: bytes, receivers: Sequence[NodeIndex]) -> Generator[PeerRequest | None, bytes]:
        """Send ``receivers`` every readable record of a corrupt partition, and then drop the local replica.

        Raises:
            PeerCannotServe: A receiver is unreachable or rejects a record, or the partition's placement has changed.
            ReadOnly: The disk is full.
        """
        changes, partition, before = self._replica.changes, partition_of_key(prefix), self._topology.state
        if prefix in changes.watched or not receivers or mask_of(receivers) & ~self._links.reachable():
            raise PeerCannotServe
        written_keys = changes.watch(prefix)
        try:
            yield from send_readable(self._replica, prefix, receivers)
            while True:
                state = self._topology.state
                if (state.owners[partition], state.goal[partition]) != (
                    before.owners[partition],
                    before.goal[partition],
                ):
                    raise PeerCannotServe
                if not written_keys and self._replica.drop(prefix):
                    break
                chosen = sorted(written_keys)[:BATCH_KEYS]
                records = fitting_prefix(self._replica.current_slice(chosen))
                written_keys.difference_update(chosen[: len(records)])
                if pairs := present_pairs(chosen, records):
                    yield from write_to(receivers, pairs)
                else:
                    yield None
        finally:
            changes.watched.pop(prefix, None)
        self._background_tasks.has_written = True
        self._background_tasks.traces.append(("corrupt_replica_discarded", {"partition": partition}))

    def _release_moved(self, prefix: bytes, target: NodeIndex) -> Generator[PeerRequest | None, bytes]:
        """Send the target node the records of a moved replica that it lacks, and then remove the replica.

        Records that are written in the meantime are removed only after all owners have received them.
        """
        written_keys, rollbacks = self._replica.changes.watch(prefix), self._rollbacks
        try:
            space, partition = prefix[:4], partition_of_key(prefix)
            keyspace = next(each for each in self._keyspaces.values() if each.engine_head(partition)[:4] == space)
            offload = self._anti_entropy.reconciler.reconcile(target, keyspace, partition, Direction.SEND)
            yield from redirect_to(target, offload)
            is_dropped = yield from self._drop_if_large(prefix, written_keys, rollbacks)
            # Building a Merkle tree of the remaining records is cheaper than updating it for each removal.
            self._replica.changes.discard_tree(prefix)
            start = prefix
            while not is_dropped and (pairs := self._read_batch(prefix, start)):
                if prefix not in self._owners:
                    # The partition has moved back to this node.
                    return
                self._replica.remove({key: record for key, record in pairs if key not in written_keys})
                self._background_tasks.has_written = True
                start = pairs[-1][0] + b"\0"
                # The removal has taken several time slices, so the task pauses for each of them.
                for _ in range(max(1, len(pairs) // REMOVED_KEYS_PER_SLICE)):
                    yield None
            yield from self._send_rest(prefix, written_keys)
        finally:
            self._replica.changes.watched.pop(prefix, None)
        self._targets.pop(prefix, None)
        if not written_keys and rollbacks == self._rollbacks:
            # Mark the partition as finished without scanning it for remaining records. That scan would have to skip all
            # removed records in a single time slice.
            self._replica.changes.written.discard(prefix)
            self._mark_empty(prefix)

    def _drop_if_large(
        self, prefix: bytes, written_keys: set[bytes], rollbacks: int
    ) -> Generator[PeerRequest | None, bytes, bool]:
        """Try to remove an offloaded replica with a range deletion, once all owners have its ``written_keys``."""
        tracked = self._replica.changes.tracked_trees.get(prefix)
        if tracked is None or tracked.tree.keys < MANY_KEYS or self._replica.has_slow_range_deletions:
            return False
        for _ in range(_RANGE_DELETION_ATTEMPTS):
            yield from self._send_rest(prefix, written_keys)
            if written_keys or prefix not in self._owners or rollbacks != self._rollbacks:
                break
            if self._replica.drop(prefix):
                self._background_tasks.has_written = True
                return True
            yield NEXT_STEP
        return False

    def _send_rest(self, prefix: bytes, written_keys: set[bytes]) -> Generator[PeerRequest | None, bytes]:
        """Send the records at the keys in ``written_keys`` to all owners.

        Then remove the records and their keys in ``written_keys``.
        """
        while written_keys and (owners := self._owners.get(prefix)) and not mask_of(owners) & ~self._links.reachable():
            chosen = sorted(written_keys)[:BATCH_KEYS]
            # The second lookup raises an error for a corrupt record, which the first one treats as absent.
            chosen = chosen[: len(self._replica.current_slice(chosen))]
            records = fitting_prefix(self._replica.multi_get(chosen))
            del chosen[len(records) :]
            written_keys.difference_update(chosen)
            if pairs := present_pairs(chosen, records):
                yield from write_to(owners, pairs)
            if self._owners.get(prefix) != owners:
                written_keys.update(chosen)
                return
            self._replica.purge_unchanged(*unzip(pairs))
            self._background_tasks.has_written = True

    def _hand_off_partition(self, prefix: bytes) -> Generator[PeerRequest | None, bytes]:
        """Send a partition's records to the owners that lack them, and remove the records once all owners have them.

        While one owner is unreachable, new writes cause the whole partition to be resent to the reachable owners. These
        resends use exponential backoff, because reachable owners receive most writes directly.
        """
        target = self._targets.get(prefix)
        if target is not None:
            move = self._topology.state.moves.get(partition_of_key(prefix))
            if move is not None and move.source == self._me:
                # The move is still in progress. The new owner is comparing its replica with this one, and would send
                # back any records that this node removed.
                return
            yield from self._release_moved(prefix, target)
        if prefix not in self._delivered_to:
            # No records remain, or the partition has moved or will move back to this node.
            return
        owners = self._owners[prefix]
        if prefix in self._replica.changes.written and self._now >= self._resend_backoff.get(prefix, _NO_BACKOFF)[0]:
            self._replica.changes.written.discard(prefix)
            self._delivered_to[prefix] = 0
        delivered = self._delivered_to[prefix]
        receivers = [owner for owner in owners if self._links.reachable() >> owner & 1 and not delivered >> owner & 1]
        if delivered and not receivers:
            return
        holders = delivered | 1 << self._me | sum(1 << owner for owner in receivers)
        is_everywhere = all(holders >> owner & 1 for owner in owners)
        start, is_empty = prefix, True
        while pairs := fitting_pairs(self._read_batch(prefix, start)):
            is_empty = False
            yield from write_to(receivers, pairs)
            self._metrics.hint_replays_total += len(pairs) * len(receivers)
            if self._owners.get(prefix) != owners:
                # The partition has moved in the meantime, possibly to this node.
                return
            if is_everywhere:
                self._replica.purge_unchanged(*unzip(pairs))
                self._background_tasks.has_written = True
            start = pairs[-1][0] + b"\0"
            yield None
            if self._owners.get(prefix) != owners:
                return
        if is_empty:
            self._mark_empty(prefix)
        elif is_everywhere:
            # Records that were written in the meantime remain, so another pass is needed.
            self._delivered_to[prefix], self._is_due = 0, True
            self._resend_backoff.pop(prefix, None)
        else:
            self._delivered_to[prefix] = holders
            # Read the backoff again, because a link change during this pass may have reset it.
            pause = min(self._resend_backoff.get(prefix, _NO_BACKOFF)[1] * 2, _MAX_BACKOFF_SECONDS)
            self._resend_backoff[prefix] = self._now + pause, pause
