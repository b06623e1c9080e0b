"""Partition streaming: an owner sends all records of a partition to a node that lacks it, without a comparison.

Concurrent writes to either replica are merged, as for any WRITE. The receiver must compare the replicas afterwards
before it treats the partition as complete.
"""

from __future__ import annotations

from collections.abc import Generator

from kvbus.core.keyspace import AFTER_ALL, Keyspace
from kvbus.core.metrics import Metrics
from kvbus.errors import CorruptionError
from kvbus.ports.engine_ranges import SLICE_BYTES, take_slice
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.repair import anti_entropy_frames as frames
from kvbus_modes.ap.repair.background import PeerCannotServe, PeerRequest
from kvbus_modes.ap.repair.salvage import send_readable
from kvbus_modes.ap.repair.sending import BATCH_KEYS, fitting_pairs, send_batch
from kvbus_modes.ap.replica.store import Replica

_FEW_KEYS = 512
_BATCHES_IN_FLIGHT = 16
"""The sender waits for an acknowledgement after this many frames, or after ``SLICE_BYTES`` of records.

The limit keeps the frames of client requests from queuing behind the stream at a receiver that throttles its writes.
"""


def is_nearly_empty(replica: Replica, prefix: bytes) -> bool:
    """Return whether the local replica is so small that streaming the partition is cheaper than reconciling it.

    Raises:
        CorruptionError: Part of the replica is corrupt.
    """
    return not take_slice(replica.iterate(prefix, prefix + AFTER_ALL), _FEW_KEYS)[1]


def receive(keyspace: Keyspace, partition: int) -> Generator[PeerRequest | None, bytes, None]:
    """Ask the peer to stream all its records of a partition.

    Raises:
        PeerCannotServe: Part of the peer's replica is corrupt, or this node's disk is full.
    """
    yield PeerRequest(frames.BUCKETS, keyspace.space, frames.partition_payload(partition, 0, Tree().sums))


def send_partition(
    replica: Replica, prefix: bytes, metrics: Metrics, frame_bytes: int
) -> Generator[PeerRequest | None, bytes, None]:
    """Send the peer all records whose keys begin with ``prefix``. A non-zero ``frame_bytes`` limits the frame size.

    Raises:
        CorruptionError: Part of the replica is corrupt. The peer has acknowledged all readable records.
        PeerCannotServe: The peer does not store the records.
    """
    try:
        yield from _send_intact(replica, prefix, metrics, frame_bytes)
    except CorruptionError:
        # Send everything readable again, and wait for each acknowledgement. A corrupt replica cannot be compared, so
        # the peer has no other way to verify that it stored the earlier frames.
        yield from send_readable(replica, prefix, [None], frame_bytes)
        raise


def _send_intact(
    replica: Replica, prefix: bytes, metrics: Metrics, frame_bytes: int
) -> Generator[PeerRequest, bytes, None]:
    start, count = prefix, BATCH_KEYS
    frames_in_flight = bytes_in_flight = 0
    while True:
        pairs, has_more = replica.slice(start, count)
        if not pairs:
            return
        pairs = fitting_pairs(pairs, frame_bytes)
        metrics.merkle_keys_repaired_total += len(pairs)
        frames_in_flight += 1
        bytes_in_flight += sum(len(record) for _, record in pairs)
        waits = frames_in_flight >= _BATCHES_IN_FLIGHT or bytes_in_flight >= SLICE_BYTES or not has_more
        if waits:
            frames_in_flight = bytes_in_flight = 0
        if (yield from send_batch(pairs, waits=waits)) == len(pairs):
            raise PeerCannotServe
        start, count = pairs[-1][0] + b"\0", min(BATCH_KEYS, 2 * len(pairs))
