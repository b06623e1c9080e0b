"""Salvage, which sends other nodes the readable records of a partition and skips its corrupt blocks."""

from collections.abc import Generator, Iterator, Sequence
from itertools import count

from kvbus.core.keyspace import AFTER_ALL
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Pairs
from kvbus.store.engine_ranges import take_slice
from kvbus_modes.ap.repair.background import PeerRequest
from kvbus_modes.ap.repair.sending import BATCH_KEYS, fitting_pairs, write_to
from kvbus_modes.ap.replica.store import Replica

_PROBES_PER_TURN = 16
_EXTRA_KEY_BYTES = 32
"""The precision of the search for the end of a corrupt range.

The search distinguishes keys that are up to this many bytes longer than the last readable key.
"""


def send_readable(
    replica: Replica, prefix: bytes, receivers: Sequence[NodeIndex | None], frame_bytes: int = 0
) -> Generator[PeerRequest | None, bytes]:
    """Send the readable records of the partition ``prefix``. A receiver of None stands for the task's own peer.

    Raises:
        PeerCannotServe: A receiver did not store a record.
    """
    start: bytes | None = prefix
    while start is not None:
        pairs, is_corrupt = _read(replica, prefix, start, BATCH_KEYS)
        if pairs := fitting_pairs(pairs, frame_bytes):
            yield from write_to(receivers, pairs)
            yield None
            start = pairs[-1][0] + b"\0"
        else:
            start = (yield from _skip_corruption(replica, prefix, start)) if is_corrupt else None


def _read(replica: Replica, prefix: bytes, start: bytes, limit: int) -> tuple[Pairs, bool]:
    """Return up to ``limit`` records starting at ``start``, and whether corruption stopped the scan."""
    is_corrupt = False

    def readable() -> Iterator[tuple[bytes, bytes]]:
        nonlocal is_corrupt
        try:
            yield from replica.scan(start, prefix + AFTER_ALL)
        except CorruptionError:
            is_corrupt = True

    return take_slice(readable(), limit)[0], is_corrupt


def _skip_corruption(replica: Replica, prefix: bytes, start: bytes) -> Generator[None, bytes, bytes | None]:
    """Return a key after the corrupt range at ``start``, or None if that range reaches the partition's end.

    An engine does not report where a corrupt block ends. This function therefore treats keys as numbers, and uses an
    exponential search and then a binary search to find a key at which a scan succeeds. If a probe hits a second corrupt
    block, the records between the two blocks are skipped as well.
    """
    width = len(start) - len(prefix) + _EXTRA_KEY_BYTES
    end = 1 << 8 * width
    corrupt, readable, step = int.from_bytes(start[len(prefix) :].ljust(width, b"\0"), "big"), end, 1
    for probes in count(1):
        if readable - corrupt <= 1:
            break
        probe = min(corrupt + step, (corrupt + readable) // 2)
        if _read(replica, prefix, prefix + probe.to_bytes(width, "big"), 1)[1]:
            corrupt, step = probe, 2 * step
        else:
            readable = probe
        if not probes % _PROBES_PER_TURN:
            yield None
    return None if readable == end else prefix + readable.to_bytes(width, "big")
