"""Exports AP keyspaces for backups.

A backup reads each partition from one owner, which pins its replica. That owner may have missed acknowledged writes, so
it first reconciles its replica with all other owners that respond. The replica is complete if every possible write
quorum includes at least one of the reconciled owners. An owner does not count if it is being rebuilt, or if it is still
receiving the partition from a previous owner.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final

from kvbus.core.backup.page import Page
from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES, Keyspace
from kvbus.core.pacing import WorkKind
from kvbus.core.quorum import Requirement, target_clauses
from kvbus.core.tick import Effects
from kvbus.core.topology.document import FIRST_EPOCH
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.core.types import Epoch, NodeIndex, NodeMask
from kvbus.errors import CorruptionError, Unsupported
from kvbus.ports.export import PinRequest, Prepared
from kvbus.ports.mode import ModeContext
from kvbus.store.engine_ranges import iterate
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.background import BackgroundTasks, PeerCannotServe, PeerCorrupt, Work
from kvbus_modes.ap.replica.ownership import Ownership
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.expiry import dead_since, remaining_ttls
from kvbus_modes.ap.versions.record import ONE, ONE_BYTES, ONE_SIBLING, VALUE
from kvbus_modes.ap.versions.siblings import read
from kvbus_modes.ap.versions.typed_reads import read_typed


@dataclass(slots=True)
class _Preparation:
    """A request for a snapshot (pin) that waits until the replicas are reconciled.

    Attributes:
        owners: Maps each partition that can still be exported to a bit mask of its owners in the topology ``epoch``.
        reconciled: Maps each partition to a bit mask of the owners whose records this node has.
    """

    request: PinRequest
    done: Callable[[Prepared], None]
    epoch: Epoch
    owners: dict[int, NodeMask]
    reconciled: dict[int, NodeMask]
    failure: str = ""


class ApExporter:
    """See :class:`kvbus.ports.export.Salvager`. :meth:`finish_preparations` completes the ``preparations``."""

    def __init__(
        self,
        context: ModeContext,
        replica: Replica,
        ownership: Ownership,
        background_tasks: BackgroundTasks,
        anti_entropy: AntiEntropy,
    ) -> None:
        self._me, self._topology, self._links = context.me, context.topology, context.links
        self._engine, self._keyspaces = context.engine, context.keyspaces
        self._replica, self._ownership = replica, ownership
        self._background_tasks, self._anti_entropy = background_tasks, anti_entropy
        self._numbers = count()
        # The preparations by the name of their background tasks.
        self.preparations: Final[dict[str, _Preparation]] = {}

    def exportable(self) -> list[int]:
        """Return the partitions that this node owns, unless it is rebuilding them or taking them over."""
        if self._replica.is_rebuilding:
            return []
        owned = [partition for partition, owners in enumerate(self._topology.owners) if self._me in owners]
        return [partition for partition in owned if partition not in self._ownership.pending_takeovers]

    def pause(self, now: float) -> tuple[int, Mapping[int, int]]:
        """Reject the request, because only a leader can pause writes."""
        raise Unsupported("writes to an AP keyspace cannot be paused; name a CP keyspace")

    def prepare(self, request: PinRequest, done: Callable[[Prepared], None], now: float, out: Effects) -> None:
        """Start to reconcile the partitions with each of their other owners."""
        exportable, name = frozenset(self.exportable()), f"backup {next(self._numbers)}"
        owners = {partition: self._owners(partition) for partition in request.partitions if partition in exportable}
        preparation = _Preparation(request, done, self._topology.epoch, owners, dict.fromkeys(owners, 1 << self._me))
        self.preparations[name] = preparation
        for peer in self._topology.state.current_members():
            shared = [partition for partition, mask in owners.items() if mask >> peer & 1]
            if shared and peer != self._me and self._links.responsive(now) >> peer & 1:
                self._background_tasks.start(
                    name, peer, self._reconcile(preparation, peer, shared), out, kind=WorkKind.TRANSFER
                )

    def finish_preparations(self) -> None:
        """Finish the preparations whose tasks have all ended. A task also ends when its peer is lost."""
        for name, preparation in list(self.preparations.items()):
            if preparation.epoch != self._topology.epoch or self._replica.is_rebuilding:
                self._drop_moved(preparation)
            if not self._background_tasks.peers(name):
                del self.preparations[name]
                preparation.done(self._outcome(preparation))

    def add_rows(self, page: Page, keyspace: Keyspace, pairs: Sequence[tuple[bytes, bytes]], wall_ms: int) -> None:
        """Add the values that a get would return, and those that look expired."""
        newest = keyspace.conflicts == "newest"
        for key, record in pairs:
            if not keyspace.typed and record.startswith(ONE_SIBLING):
                flags, context_bytes = ONE.unpack_from(record)[6:8]
                if flags == VALUE:
                    page.add(key[ENGINE_HEAD_BYTES:], record[ONE_BYTES + context_bytes :])
                    continue
            if keyspace.typed:
                # The siblings of a typed key are folded into one row, to which an expired sibling must add nothing
                # while another one is live. A key that looks expired is read as it was just before its expiry.
                read_at_ms = int(min(wall_ms, dead_since(record) - 1))
                values, ttls = read_typed(record, read_at_ms)
            else:
                read_at_ms = 0
                values, ttls = read(record, read_at_ms, newest)[0], remaining_ttls(record, read_at_ms, newest)
            for value, ttl_ms in zip(values, ttls, strict=True):
                page.add(key[ENGINE_HEAD_BYTES:], value, 0 if ttl_ms is None else read_at_ms + ttl_ms)

    def remains(self) -> dict[int, tuple[int, int]]:
        """Rank the partitions that this node has records of, or is handing over to a new owner.

        Only a complete owner and the source of a move have a replica. An incomplete owner ranks above a fallback node.
        """
        complete, ranks = frozenset(self.exportable()), dict[int, tuple[int, int]]()
        for partition, owners in enumerate(self._topology.owners):
            move = self._topology.state.moves.get(partition)
            is_source = move is not None and move.source == self._me and not self._replica.is_rebuilding
            is_replica = partition in complete or is_source
            if is_replica or self._has_records(partition):
                ranks[partition] = int(is_replica), int(self._me in owners)
        return ranks

    def unapplied(self, partitions: Sequence[int]) -> dict[bytes, bytes]:
        """Return no records, because an AP replica stores a write when it arrives."""
        return {}

    def _has_records(self, partition: int) -> bool:
        prefixes = [each.engine_head(partition) for each in self._keyspaces.values() if each.mode == "ap"]
        try:
            return any(next(iterate(self._engine, prefix, prefix + AFTER_KEYS), None) for prefix in prefixes)
        except CorruptionError:
            return False

    def _reconcile(self, preparation: _Preparation, peer: NodeIndex, partitions: Sequence[int]) -> Work:
        keyspace = preparation.request.keyspace
        complete = frozenset((yield from self._anti_entropy.complete_at_peer(keyspace)))
        differing = frozenset((yield from self._anti_entropy.differing(keyspace, peer)))
        for partition in partitions:
            try:
                if partition in differing and partition in preparation.owners:
                    yield from self._anti_entropy.reconciler.reconcile(peer, keyspace, partition)
            except CorruptionError as error:
                preparation.failure = str(error)
            except PeerCannotServe as error:
                if isinstance(error, PeerCorrupt):
                    preparation.failure = f"the replica on {self._topology.members[peer].name} is corrupt"
            else:
                if partition in complete:
                    preparation.reconciled[partition] |= 1 << peer
        return b""

    def _drop_moved(self, preparation: _Preparation) -> None:
        """Give up the partitions whose owners have changed, because a quorum must not mix old and new owners."""
        exportable = frozenset(self.exportable())
        preparation.epoch = self._topology.epoch
        preparation.owners = {
            partition: mask
            for partition, mask in preparation.owners.items()
            if partition in exportable and mask == self._owners(partition)
        }

    def _outcome(self, preparation: _Preparation) -> Prepared:
        request, reconciled = preparation.request, preparation.reconciled
        stale = [each for each in preparation.owners if self.may_lack_writes(request.keyspace, each, reconciled[each])]
        reason = "its owners have changed"
        if stale:
            missing = ", ".join(self._topology.names(preparation.owners[stale[0]] & ~reconciled[stale[0]]))
            reason = preparation.failure or f"acknowledged writes may exist only on {missing}, which cannot be read"
        if request.allows_stale:
            return Prepared(list(preparation.owners), stale, reason)
        return Prepared(sorted(preparation.owners.keys() - stale), (), reason)

    def may_lack_writes(self, keyspace: Keyspace, partition: int, reconciled: NodeMask) -> bool:
        """Return whether the owners outside the bit mask ``reconciled`` could have acknowledged a write on their own.

        Two quorum sizes are checked: the keyspace's W and a majority. Checking W alone is not enough, because W may
        have been raised since the write, and a client may choose its own quorum. A removed member that has no
        replacement may have been part of the quorum, so each such member lowers the number of owners that is needed.

        If the partitions have gained replicas, the quorums of one owner fewer are checked too. A write of the earlier
        topology may have arrived after the new owner had read the others, if its coordinator failed to store it. That
        takes at least three earlier owners.
        """
        replicas = self._topology.groups[self._topology.group_of[partition]]
        data_centres = dict.fromkeys(self._topology.members[node].dc for node in self._topology.state.current_members())
        sizes = (keyspace.w, "quorum")
        quorums = [target_clauses(size, replicas, dc) for size in sizes for dc in data_centres]
        removed = self._unreplaced_members(len(replicas.nodes))
        lowered = [tuple((mask, max(1, needed - removed)) for mask, needed in clauses) for clauses in quorums]
        if self._topology.state.grown > FIRST_EPOCH and len(replicas.nodes) > 3:
            earlier = map(replicas.without, replicas.nodes)
            lowered += [target_clauses(size, each, dc) for each in earlier for size in sizes for dc in data_centres]
        return any(Requirement(clauses, True).met_by(replicas.mask & ~reconciled) for clauses in lowered)

    def _unreplaced_members(self, owner_count: int) -> int:
        """Return how many owners a partition with ``owner_count`` owners may have lost without a replacement."""
        state = self._topology.state
        factor = total_replicas(state.replicas)
        return min(max(0, factor - owner_count), len(state.entries) - len(state.current_members()))

    def _owners(self, partition: int) -> NodeMask:
        return self._topology.groups[self._topology.group_of[partition]].mask
