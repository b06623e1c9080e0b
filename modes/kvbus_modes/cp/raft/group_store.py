"""The records of this node's Raft groups in the storage engine."""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.core.keyspace import AFTER_ALL, AFTER_KEYS, ENGINE_HEAD_BYTES, Keyspace, after_partition, space_of_key
from kvbus.core.topology import Topology
from kvbus.errors import CorruptionError
from kvbus.ports.disk_reserve import SampledEngine, WriteKind, reserve_of
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import iterate
from kvbus.ports.range_removal import prepare_range_drop
from kvbus.ports.time_index import TimeIndex
from kvbus_modes.cp.raft.entries import RECORD_TIMES
from kvbus_modes.cp.raft.receipts import ReceiptKeys


class GroupStore:
    """Knows the key ranges of each group, and stores and removes whole replicas."""

    def __init__(
        self, engine: Engine, keyspaces: Sequence[Keyspace], topology: Topology, receipt_keys: ReceiptKeys | None = None
    ) -> None:
        self._engine, self._topology = engine, topology
        self._reserve = reserve_of(engine)
        self.time_index = TimeIndex(engine, RECORD_TIMES)
        self.receipt_keys = receipt_keys or ReceiptKeys(topology.partitions)
        self._prefixes: dict[int, list[bytes]] = {group_id: [] for group_id in topology.raft_group_of}
        for keyspace in keyspaces:
            self.open(keyspace)

    def open(self, keyspace: Keyspace) -> None:
        """Include another keyspace's records in snapshots and in the time index."""
        self.time_index.open(keyspace.space)
        for partition, group_id in enumerate(self._topology.raft_group_of):
            head = keyspace.engine_head(partition)
            self._prefixes[group_id] += [head, *self.receipt_keys.extra_heads(head)]

    def exclude(self, keyspace: Keyspace) -> None:
        """Leave a dropped keyspace's records out of later snapshots."""
        self.time_index.drop(keyspace.space)
        # The lists are replaced, because a snapshot in flight is iterating over one of them.
        self._prefixes = {
            group_id: [head for head in prefixes if space_of_key(head) != keyspace.space]
            for group_id, prefixes in self._prefixes.items()
        }

    def store(self, keys: list[bytes], records: list[bytes], kind: WriteKind) -> None:
        """Store the records of a snapshot part, or raise ``ReadOnly`` if the disk is full."""
        if self._reserve.is_low and not self._reserve.admit(sum(map(len, keys)) + sum(map(len, records)), kind):
            raise self._reserve.error()
        self._engine.apply(keys, records)
        self.time_index.record_writes(keys, records)

    def without_dropped(self, keys: list[bytes], records: list[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and records that do not belong to a dropped keyspace."""
        dropped = self._topology.dropped_spaces
        if not dropped or dropped.isdisjoint(map(space_of_key, keys)):
            return keys, records
        positions = [
            at
            for at, key in enumerate(keys)
            if space_of_key(key) not in dropped or self.receipt_keys.outlives_generation(key)
        ]
        return [keys[at] for at in positions], [records[at] for at in positions]

    def live_bytes(self, group_id: int) -> int:
        """Estimate the disk space that a group's records need. Return 0 if the engine cannot tell."""
        return self._engine.live_bytes(self.key_ranges(group_id)) if isinstance(self._engine, SampledEngine) else 0

    def drop_without_reading(self, group_id: int) -> bool:
        """Remove a group's records without reading them. Do nothing and return False if writes are still queued.

        Raises:
            ReadOnly: The disk is full.
        """
        if not prepare_range_drop(self._engine):
            return False
        for start, end in self.key_ranges(group_id):
            self._engine.drop_range(start, end)
        return True

    def has_records(self, group_id: int) -> bool:
        """Return whether this node has any record of the group. Also return True if corruption prevents the check."""
        ranges = (iterate(self._engine, head, head + AFTER_ALL) for head in self.key_prefixes(group_id))
        try:
            return any(next(records, None) is not None for records in ranges)
        except CorruptionError:
            return True

    def key_ranges(self, group_id: int) -> list[tuple[bytes, bytes]]:
        """Return the ranges of engine keys that hold the group's records. Adjacent partitions share a range."""
        ranges: list[tuple[bytes, bytes]] = []
        for head in sorted(prefix[:ENGINE_HEAD_BYTES] for prefix in self.key_prefixes(group_id)):
            start = ranges.pop()[0] if ranges and ranges[-1][1] == head else head
            ranges.append((start, after_partition(head)))
        return ranges

    def key_prefixes(self, group_id: int) -> Sequence[bytes]:
        """Return the prefixes under which the engine stores the group's records."""
        prefixes = self._prefixes.get(group_id, ())
        if not self._topology.origin_spaces:
            return prefixes
        heads = self._origin_heads(group_id)
        short = [each for head in heads for each in self.receipt_keys.extra_heads(head)]
        # ``key_ranges`` widens a prefix to its whole partition, so an origin that still serves clients is left out.
        dropped = {each.space for each in self._topology.state.dropped if each.mode == "cp"}
        long = [head + AFTER_KEYS for head in heads if space_of_key(head) in dropped]
        return list(dict.fromkeys([*prefixes, *short, *long]))

    def receipt_heads(self, group_id: int) -> Sequence[bytes]:
        """Return the heads of the partitions whose receipts the group stores."""
        return list(dict.fromkeys([*self.user_prefixes(group_id), *self._origin_heads(group_id)]))

    def _origin_heads(self, group_id: int) -> list[bytes]:
        group_of = self._topology.raft_group_of
        return self.receipt_keys.origin_heads([at for at, group in enumerate(group_of) if group == group_id])

    def user_prefixes(self, group_id: int) -> Sequence[bytes]:
        """Return the prefixes of the group's user keys, which are one head for each keyspace and partition."""
        return [head for head in self.key_prefixes(group_id) if not self.receipt_keys.is_receipt(head)]
