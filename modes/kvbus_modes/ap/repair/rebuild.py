"""Filling: a node that lacks what it had gets it back from the other owners, and until then it answers no reads.

Each partition is sent whole by one owner, and all owners send at the same time. Then it is compared with every one of
them: until that is done it may lack what only one of them has. Progress is tracked per keyspace and partition,
because a newer topology may add either while the rebuild runs.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress

from kvbus.core.keyspace import Keyspace
from kvbus.core.quorum import mask_of
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.ports.mode import ModeContext
from kvbus_modes.ap.repair.background import Ask, Background, UnreadableThere
from kvbus_modes.ap.repair.merkle_trees import Trees
from kvbus_modes.ap.repair.partition_streaming import has_few, receive
from kvbus_modes.ap.replica.store import Replica


class Filling:
    """From whom this node gets what, and with whom all its copies have been compared.

    ``shared`` has for each peer the partitions that both own; ``exchange`` is the name of the work that fills.
    """

    def __init__(
        self,
        context: ModeContext,
        keyspaces: Mapping[str, Keyspace],
        replica: Replica,
        trees: Trees,
        background: Background,
        shared: Mapping[NodeIndex, Sequence[int]],
        exchange: str,
    ) -> None:
        self._context = context
        self._keyspaces = keyspaces
        self._replica = replica
        self._trees = trees
        self._background = background
        self._shared = shared
        self._exchange = exchange
        # Who is sending partitions.
        self._sources: set[NodeIndex] = set()
        # By the head of a partition's keys, who sends it; None when that is over.
        self._source: dict[bytes, NodeIndex | None] = {}
        # By the head of a partition's keys, the peers (bits) whose replicas have been compared with this one.
        self._compared: dict[bytes, int] = {}
        # The heads of the replicas that have been compared with all other owners under a current topology.
        self._rebuilt: set[bytes] = set()
        # The peers (bits) that are still needed; None when that has to be computed again.
        self._awaited: int | None = None

    def begin(self) -> None:
        """Take note that this node lacks what it had."""
        self._replica.is_filling = True
        self._source.clear()
        self._compared.clear()
        self._rebuilt.clear()
        self._awaited = None

    def renew(self) -> None:
        """Follow a newer topology, which may have other keyspaces and owners."""
        self._awaited = None

    def complete_at(self, peer: NodeIndex, keyspace: Keyspace) -> list[bytes]:
        """Return the heads of the shared partitions for which a comparison with ``peer`` counts.

        It does not count while the peer is a rebalancing target: the source may hold writes that the peer lacks.
        """
        moves = self._context.topology.state.moves
        pending = {partition for partition, move in moves.items() if move.taker == peer and move.giver is not None}
        return [keyspace.engine_head(partition) for partition in self._shared.get(peer, ()) if partition not in pending]

    def compared(self, peer: NodeIndex, heads: Sequence[bytes]) -> None:
        """Record that this node has everything that ``peer`` had of the partitions with these heads."""
        for head in heads:
            self._compared[head] = self._compared.get(head, 0) | 1 << peer
        self._awaited = None

    def is_over(self) -> bool:
        """Return whether every replica that this node owns under the current topology has been rebuilt."""
        if not self._context.has_current_topology():
            return False
        if self._awaited is None:
            self._awaited = self._note_rebuilt()
        return not self._awaited

    def _note_rebuilt(self) -> int:
        """Record which replicas are rebuilt, so that they need no later owner; return the peers that others need."""
        topology, me, awaited = self._context.topology, 1 << self._context.me, 0
        for partition, owners in enumerate(map(mask_of, topology.owners)):
            heads = (keyspace.engine_head(partition) for keyspace in self._keyspaces.values())
            for head in heads:
                if owners & me and head not in self._rebuilt:
                    missing = owners & topology.living & ~me & ~self._compared.get(head, 0)
                    awaited |= missing
                    if not missing:
                        self._rebuilt.add(head)
        return awaited

    def take_from(self, peer: NodeIndex, keyspace: Keyspace) -> Generator[Ask | None, bytes, None]:
        """Have ``peer`` send partitions that nobody else sends, until all are here."""
        if peer not in self._shared:
            # The peer has left the cluster since this exchange began.
            raise UnreadableThere
        self._sources.add(peer)
        # A request that was lost with its link.
        self._source = {head: source for head, source in self._source.items() if source != peer}
        partitions = self._shared[peer]
        first = len(partitions) * list(self._shared).index(peer) // len(self._shared)
        for partition in (*partitions[first:], *partitions[:first]):
            head = keyspace.engine_head(partition)
            # What is damaged, here or there, is left to the comparison.
            with suppress(CorruptionError, UnreadableThere):
                if head not in self._source and has_few(self._replica, head):
                    self._source[head] = peer
                    # To read it afterwards is cheaper than to follow what comes.
                    self._replica.changes.forget(head)
                    yield from receive(keyspace, partition)
                    yield from self._trees.tree(head)
            if self._source.get(head) == peer:
                self._source[head] = None
        self._sources.discard(peer)
        yield from self.pause()

    def pause(self) -> Generator[Ask | None, bytes, None]:
        """Wait as long as partitions are sent here: a comparison would have them sent twice."""
        while self._sources & self._background.peers(self._exchange):
            yield None
