"""The ``explain`` option, which traces a get from the key's hash to the merged result.

Source: PROTOCOL.md, "Explain".
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise

from kvbus.core.keyspace import Keyspace
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.placement.tags import tag_of
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.batch import Batch
from kvbus_modes.ap.coordinator.reads import ReadBatch
from kvbus_modes.ap.versions.siblings import live_count
from kvbus_modes.ap.versions.typed import fold

Guarantee = Callable[[Batch, Keyspace], str]


class Explainer:
    """Builds the reply's ``explain`` map from a read batch."""

    def __init__(self, me: NodeIndex, topology: Topology, guarantee: Guarantee) -> None:
        self._me = me
        self._topology = topology
        self._guarantee = guarantee

    def explain(
        self, batch: ReadBatch, keyspace: Keyspace, merged: list[bytes | None], wall_ms: int
    ) -> dict[str, object]:
        """Return the map for the batch's first key. TTLs are evaluated at ``wall_ms``."""
        topology, responses = self._topology, batch.responses
        hash_value = key_hash(keyspace.name, tag_of(keyspace.placement, batch.columns.keys[0]))
        partition = partition_of(hash_value, topology.shift)
        replicas: list[dict[str, object]] = []
        fallbacks = [node for node in batch.replicas.nodes if batch.replicas.fallbacks >> node & 1]
        for node in (*topology.owners[partition], *fallbacks):
            bit = 1 << node
            state = "answered" if node in responses else "lost" if batch.lost & bit else "not asked"
            if batch.awaited & bit:
                state = "awaited"
            elif batch.unreadable & bit:
                state = "damaged"
            entry: dict[str, object] = {"node": topology.members[node].name, "state": state}
            if node in responses:
                record = responses[node][0]
                entry["siblings"] = 0 if record is None else live_count(record, wall_ms)
                entry |= batch.paths.get(node, {})
            replicas.append(entry)
        record = merged[0]
        is_equal = all(a == b for a, b in pairwise(responses.values()))
        folded: dict[str, object] = {}
        if keyspace.typed:
            # The read itself reports a state that cannot be decoded.
            with suppress(ValueError):
                folded["type"] = fold(record, wall_ms).typed_value().type
        return {
            **folded,
            "hash": f"{hash_value:016x}",
            "partition": partition,
            "partitions": topology.partitions,
            "ring_position": partition / topology.partitions,
            "coordinator": topology.members[self._me].name,
            "required": batch.requirement.needed,
            "demanded": batch.requirement.is_strict,
            "replicas": replicas,
            "merge": "one answer" if len(responses) == 1 else "equal" if is_equal else "merged",
            "siblings": 0 if record is None else live_count(record, wall_ms),
            "guarantee": self._guarantee(batch, keyspace),
        }
