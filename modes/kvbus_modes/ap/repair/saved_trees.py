"""The state of anti-entropy that survives a clean restart. Source: FORMATS.md, "Node metadata files"."""

import zlib
from collections.abc import Container
from struct import Struct

from kvbus.core.columns import pack_full_column, unpack_full_column
from kvbus.core.keyspace import ENGINE_HEAD_BYTES, space_of_key
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.anti_entropy_frames import decode_numbers, numbers
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.replica.tree_changes import TrackedTree

_VERSION = b"\1"
_TREE = Struct("<dQ")
"""A tree's age in seconds and its number of keys."""
_PEER = Struct("<IQ")
"""A peer's short id and the time of the last complete exchange."""


def encode_trees(replica: Replica, anti_entropy: AntiEntropy, spaces: Container[int]) -> bytes:
    """Encode the state of the keyspaces ``spaces``. This does not read the engine, which is already closed."""
    if replica.has_unreported_rollback:
        return b""
    trees, positions, encoded = anti_entropy.trees, list[bytes](), list[bytes]()
    for prefix, tracked in replica.changes.tracked_trees.items():
        if tracked.tree.keys and space_of_key(prefix) in spaces:
            head = _TREE.pack(trees.uptime_seconds - tracked.started_at, tracked.tree.keys)
            positions.append(prefix if tracked.is_complete else tracked.reached)
            encoded.append(head + zlib.compress(numbers(tracked.tree.sums), 1))
            trees.save_memory(tracked.tree)
    peers = [_PEER.pack(*each) for each in anti_entropy.reconciler.reconciled_ms.items()]
    return _VERSION + b"".join(map(pack_full_column, (positions, encoded, peers, list(trees.prunable))))


def restore_trees(replica: Replica, anti_entropy: AntiEntropy, state: bytes) -> None:
    """Restore the result of :func:`encode_trees`, unless it is empty or has another version."""
    if not state.startswith(_VERSION):
        return
    positions, offset = unpack_full_column(state, len(_VERSION))
    encoded, offset = unpack_full_column(state, offset)
    peers, offset = unpack_full_column(state, offset)
    for position, data in zip(positions, encoded, strict=True):
        prefix, (age_seconds, keys) = position[:ENGINE_HEAD_BYTES], _TREE.unpack_from(data)
        tracked = replica.changes.tracked_trees[prefix] = TrackedTree(prefix, -age_seconds)
        tracked.reached = tracked.end if position == prefix else position
        tracked.tree = Tree(decode_numbers(zlib.decompress(data[_TREE.size :])), keys)
        anti_entropy.trees.save_memory(tracked.tree)
    anti_entropy.reconciler.reconciled_ms = {NodeIndex(peer): time_ms for peer, time_ms in map(_PEER.unpack, peers)}
    anti_entropy.trees.prunable.update(dict.fromkeys(unpack_full_column(state, offset)[0]))
