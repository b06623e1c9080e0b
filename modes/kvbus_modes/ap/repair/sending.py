"""The WRITE frames in which background tasks send records to other nodes."""

from collections.abc import Generator, Sequence

from kvbus.core.types import NodeIndex
from kvbus.ports.engine import Pairs
from kvbus.store.engine_ranges import unzip
from kvbus_modes.ap.frames import NO_DIGEST, WRITE, fitting_prefix, write_payload
from kvbus_modes.ap.repair.background import PeerCannotServe, PeerRequest

BATCH_KEYS = 128
"""The number of records in one WRITE, which is about a millisecond of work for the receiver."""


def fitting_pairs(pairs: Pairs, frame_bytes: int = 0) -> Pairs:
    """Return the first ``pairs`` that fit into one frame. A non-zero ``frame_bytes`` lowers the size limit."""
    return pairs[: len(fitting_prefix([record for _, record in pairs], frame_bytes))]


def present_pairs(keys: Sequence[bytes], records: Sequence[bytes | None]) -> Pairs:
    """Pair the first ``keys`` with ``records``, and leave out the absent records."""
    return [(key, record) for key, record in zip(keys, records, strict=False) if record]


def send_batch(
    pairs: Pairs, receiver: NodeIndex | None = None, *, waits: bool = True
) -> Generator[PeerRequest, bytes, int]:
    """Send one WRITE, by default to the task's own peer. Return the number of refused records, or 0 without a wait."""
    ack = yield PeerRequest(WRITE, 0, NO_DIGEST + write_payload(*unzip(pairs)), receiver, waits)
    return int.from_bytes(ack[:4], "little") if waits else 0


def write_to(receivers: Sequence[NodeIndex | None], pairs: Pairs) -> Generator[PeerRequest, bytes]:
    """Write records to each receiver and wait for its acknowledgement.

    Raises:
        PeerCannotServe: A receiver did not store a record.
    """
    for receiver in receivers:
        if (yield from send_batch(pairs, receiver)):
            raise PeerCannotServe
