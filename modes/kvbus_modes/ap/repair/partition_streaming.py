"""Whole partitions: a node that lacks its copy is sent all records of another owner, without a comparison before.

What was written to both meanwhile is merged, as with any WRITE. Whoever counts a partition as complete compares it
afterwards.
"""

from __future__ import annotations

from collections.abc import Generator
from itertools import islice

from kvbus.core.keyspace import AFTER_ALL, Keyspace
from kvbus.core.merkle import Tree
from kvbus.core.metrics import Metrics
from kvbus.errors import CorruptionError
from kvbus_modes.ap.frames import NO_DIGEST, WRITE, that_fit, write_payload
from kvbus_modes.ap.repair import anti_entropy_frames as frames
from kvbus_modes.ap.repair.background import Ask, UnreadableThere
from kvbus_modes.ap.repair.salvage import send_readable
from kvbus_modes.ap.replica.store import Replica

_BATCH_KEYS = 256
"""How many records go in one WRITE: about a millisecond of work for each of the two nodes."""
_FEW_KEYS = 512
_BATCHES_UNDER_WAY = 8
"""After so many the sender waits for the last one's acknowledgement."""


def has_few(replica: Replica, head: bytes) -> bool:
    """Say whether so little of a partition is here that it is cheaper to be sent all than to find out what is missing.

    Raises:
        CorruptionError: a part of the copy is damaged.
    """
    return len(list(islice(replica.scan(head, head + AFTER_ALL), _FEW_KEYS))) < _FEW_KEYS


def receive(keyspace: Keyspace, partition: int) -> Generator[Ask | None, bytes, None]:
    """Have the peer send all that it has of a partition.

    Raises:
        UnreadableThere: a part of its copy is damaged, or this node's disk is full.
    """
    yield Ask(frames.BUCKETS, keyspace.space, frames.partition_payload(partition, 0, Tree().sums))


def give(replica: Replica, head: bytes, metrics: Metrics, frame_bytes: int) -> Generator[Ask | None, bytes, None]:
    """Send the peer all records whose keys begin with ``head``, in frames of at most ``frame_bytes`` unless that is 0.

    Raises:
        CorruptionError: a part of the replica is corrupt; the peer has acknowledged all readable records.
        UnreadableThere: the peer stores nothing.
    """
    try:
        yield from _give_intact(replica, head, metrics, frame_bytes)
    except CorruptionError:
        # This starts over because the peer cannot check by a comparison that the earlier frames were stored.
        yield from send_readable(replica, head, [None], frame_bytes)
        raise


def _give_intact(replica: Replica, head: bytes, metrics: Metrics, frame_bytes: int) -> Generator[Ask, bytes, None]:
    start, turns, count = head, 0, _BATCH_KEYS
    while pairs := replica.slice(start, count):
        turns += 1
        records = [record for record in that_fit([record for _, record in pairs], frame_bytes) if record is not None]
        keys = [key for key, _ in pairs[: len(records)]]
        metrics.merkle_keys_repaired_total += len(keys)
        waits = not turns % _BATCHES_UNDER_WAY or len(pairs) < count
        count = min(_BATCH_KEYS, 2 * len(keys))
        refused = yield Ask(WRITE, 0, NO_DIGEST + write_payload(keys, records), waits=waits)
        if waits and int.from_bytes(refused[:4], "little") == len(keys):
            raise UnreadableThere
        start = keys[-1] + b"\0"
