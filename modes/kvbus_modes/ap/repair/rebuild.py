"""Rebuilding: a node that has lost its data fetches it from the other owners and serves no reads until it is done.

One owner streams each partition, and all owners stream in parallel. Each partition is then compared with every owner,
because some records may exist on only one of them. Progress is tracked per keyspace and partition, because a newer
topology may add either while the rebuild runs. The node only fetches, so its peers need no free space.

A corrupt replica cannot be compared, and it may hold the last copy of an acknowledged write. The node fetches its
readable records and then names the peer. Only the operator may discard the other records, by emptying that peer.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import product

from kvbus.core.keyspace import Keyspace
from kvbus.core.quorum import mask_of
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import CorruptionError
from kvbus.ports.mode import ModeContext
from kvbus_modes.ap.repair.background import POLL, BackgroundTasks, PeerCannotServe, PeerCorrupt
from kvbus_modes.ap.repair.durability import until_durable
from kvbus_modes.ap.repair.partition_streaming import receive
from kvbus_modes.ap.repair.reconciliation import Direction, Reconciler, Step
from kvbus_modes.ap.replica.store import Replica


class Rebuild:
    """Tracks the peer that streams each partition, and the peers with which each replica has been compared.

    ``shared`` maps each peer to the partitions that both nodes own. ``exchange`` is the name of the background task
    that performs the rebuild.
    """

    def __init__(
        self,
        context: ModeContext,
        keyspaces: Mapping[str, Keyspace],
        replica: Replica,
        reconciler: Reconciler,
        background_tasks: BackgroundTasks,
        shared: Mapping[NodeIndex, Sequence[int]],
        exchange: str,
    ) -> None:
        self._context = context
        self._keyspaces = keyspaces
        self._replica = replica
        self._reconciler = reconciler
        self._background_tasks = background_tasks
        self._shared = shared
        self._exchange = exchange
        # The peers that are currently streaming partitions.
        self._sources: set[NodeIndex] = set()
        # Maps each partition's key prefix to the peer that streams the partition, or to None once streaming is over.
        self._source: dict[bytes, NodeIndex | None] = {}
        # Maps each partition's key prefix to the mask of the peers whose replicas have been compared with this node's.
        self._compared: dict[bytes, NodeMask] = {}
        # The same for the peers whose replicas are corrupt, and whose readable records this node has.
        self._salvaged: dict[bytes, NodeMask] = {}
        # The corrupt peers that the rebuild waits for. The mask is empty while there is anything else to fetch.
        self.blocked_by: NodeMask = 0
        # The key prefixes of the replicas that have been compared with all other owners under a current topology.
        self._rebuilt: set[bytes] = set()
        # The mask of the peers that are still needed, or None if it must be recomputed.
        self._awaited: NodeMask | None = None
        # The value of ``Links.diverged_peers`` with which ``_awaited`` was computed.
        self._diverged: NodeMask = 0

    def start(self) -> None:
        """Start a rebuild and discard any earlier progress."""
        self._replica.is_rebuilding = True
        self._sources.clear()
        self._source.clear()
        self._compared.clear()
        self._salvaged.clear()
        self._rebuilt.clear()
        self._awaited = None

    def apply_topology(self) -> None:
        """Apply a newer topology, which may have different keyspaces and owners."""
        self._awaited = None

    def partitions_to_compare(self, peer: NodeIndex, keyspace: Keyspace) -> list[int]:
        """Return the partitions for which a comparison with ``peer`` is due and counts towards the rebuild.

        These are the partitions that both nodes own, except for any partition that is still moving to the peer. The
        previous owner of such a partition may hold writes that the peer lacks.
        """
        moves = self._context.topology.state.moves
        pending = {partition for partition, move in moves.items() if move.target == peer and move.source is not None}
        return [
            partition
            for partition in self._shared.get(peer, ())
            if partition not in pending and not self._compared.get(keyspace.engine_head(partition), 0) >> peer & 1
        ]

    def record_compared(self, peer: NodeIndex, prefix: bytes) -> None:
        """Record that this node durably has all records that ``peer`` had in the partition with this key prefix."""
        self._compared[prefix] = self._compared.get(prefix, 0) | 1 << peer
        self._awaited = None

    def fetch_differences(self, peer: NodeIndex, keyspace: Keyspace, partition: int) -> Step:
        """Fetch the records of a partition that ``peer`` can read and that this node lacks."""
        prefix, rollbacks = keyspace.engine_head(partition), self._replica.rollbacks
        try:
            yield from self._reconciler.reconcile(peer, keyspace, partition, Direction.FETCH)
        except PeerCorrupt:
            if not self._salvaged.get(prefix, 0) >> peer & 1:
                with suppress(PeerCorrupt):
                    yield from receive(keyspace, partition)
                yield from until_durable(self._replica, rollbacks)
                self._salvaged[prefix] = self._salvaged.get(prefix, 0) | 1 << peer
                self._awaited = None
        else:
            self.record_compared(peer, prefix)

    def is_complete(self) -> bool:
        """Return whether every replica that this node owns under the current topology has been rebuilt."""
        if not self._context.has_current_topology():
            self.blocked_by, self._awaited = 0, None
            return False
        if self._awaited is None or self._diverged != self._context.links.diverged_peers:
            self._diverged = self._context.links.diverged_peers
            self._awaited = self._note_rebuilt()
        return not self._awaited

    def _note_rebuilt(self) -> NodeMask:
        """Mark completed replicas as rebuilt.

        Return the mask of the peers that other replicas must be compared with.

        A rebuilt replica does not have to be compared with owners that are added later.
        """
        topology, me, awaited, unread = self._context.topology, 1 << self._context.me, 0, 0
        for partition, owners in enumerate(map(mask_of, topology.owners)):
            prefixes = (keyspace.engine_head(partition) for keyspace in self._keyspaces.values())
            for prefix in prefixes:
                if owners & me and prefix not in self._rebuilt:
                    missing = owners & topology.member_mask & ~(me | self._diverged | self._compared.get(prefix, 0))
                    awaited |= missing
                    unread |= missing & ~self._salvaged.get(prefix, 0)
                    if not missing:
                        self._rebuilt.add(prefix)
        self.blocked_by = 0 if unread else awaited
        return awaited

    def stream_from(self, peer: NodeIndex, keyspaces: Sequence[Keyspace]) -> Step:
        """Have ``peer`` stream the partitions that no other peer is sending, and wait for the streams of the others.

        Raises:
            PeerCannotServe: A stream has failed. Another peer or a later exchange repeats it.
        """
        if peer not in self._shared:
            # The peer has left the cluster since this exchange began.
            raise PeerCannotServe
        self._sources.add(peer)
        # An earlier request to this peer may have been refused, or lost with its link.
        self._source = {prefix: source for prefix, source in self._source.items() if source != peer}
        partitions = self._shared[peer]
        first = len(partitions) * list(self._shared).index(peer) // len(self._shared)
        replicas = list(product(keyspaces, (*partitions[first:], *partitions[:first])))
        for waits in (False, True):
            for keyspace, partition in replicas:
                prefix = keyspace.engine_head(partition)
                while waits and self._is_streaming(prefix):
                    yield POLL
                if self._source.get(prefix, peer) is not None and not self._is_streaming(prefix):
                    self._source[prefix] = peer
                    yield from self._stream(peer, keyspace, partition)
                    self._source[prefix] = None
        self._sources.discard(peer)

    def _is_streaming(self, prefix: bytes) -> bool:
        source = self._source.get(prefix)
        return source in self._sources and source in self._background_tasks.peers(self._exchange)

    def _stream(self, peer: NodeIndex, keyspace: Keyspace, partition: int) -> Step:
        # Corruption on either node is left for the comparison to handle.
        with suppress(CorruptionError, PeerCorrupt):
            if not (yield from self._reconciler.stream_if_empty(peer, keyspace, partition)):
                # Clients write during a long rebuild, so the replica may still lack nearly everything.
                yield from self._reconciler.reconcile(peer, keyspace, partition, Direction.FETCH)

    def wait_for_streams(self) -> Step:
        """Wait while partitions are being streamed to this node, because a comparison would transfer them twice."""
        while self._replica.is_rebuilding and self._sources & self._background_tasks.peers(self._exchange):
            yield POLL
