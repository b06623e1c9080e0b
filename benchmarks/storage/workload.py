"""The storage workloads. Keys and values are generated from seeds, so they are identical for every store."""

from dataclasses import dataclass
from random import Random
from struct import Struct

BATCH_KEYS = 64
MEMORY_BYTES = 256 << 20
"""The memory budget of the LSM engine, which is a node's default."""

_PREFIX = Struct(">IH")
_SPACE = 0x6B76_6275
_PARTITIONS = 64
_KEY_BYTES = 16
_HIT_SEED, _MISS_SEED, _VALUE_SEED = 1, 2, 3
_POOL_BYTES = 1 << 20
# The stride is odd, so every offset in the pool is used once before any offset repeats.
_STRIDE = 77_711


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """Batched writes of ``keys`` keys in random order, followed by ``gets`` single reads.

    Each value has ``value_bytes`` bytes. A store has settled when it has had no background work for ``quiet_seconds``.
    """

    value_bytes: int
    keys: int
    gets: int
    synced: bool
    quiet_seconds: float

    @property
    def user_bytes(self) -> int:
        """The total size of all keys and values."""
        return self.keys * (_PREFIX.size + _KEY_BYTES + self.value_bytes)

    @property
    def label(self) -> str:
        """The workload's display name, such as ``100 B × 1,000,000, synced``."""
        return f"{self.value_bytes} B × {self.keys:,}, {'synced' if self.synced else 'not synced'}"


FULL = tuple(
    Workload(value_bytes=value_bytes, keys=keys, gets=200_000, synced=synced, quiet_seconds=1.5)
    for value_bytes, keys in ((100, 1_000_000), (1000, 200_000))
    for synced in (True, False)
)
QUICK = (
    Workload(value_bytes=100, keys=8_000, gets=4_000, synced=True, quiet_seconds=0.1),
    Workload(value_bytes=1000, keys=2_000, gets=2_000, synced=False, quiet_seconds=0.1),
)


def stored_keys(count: int, seed: int = _HIT_SEED) -> list[bytes]:
    """Return ``count`` engine keys in random order: space u32, partition u16 and 16 random bytes."""
    random_bytes = Random(seed).randbytes(_KEY_BYTES * count)
    prefixes = [_PREFIX.pack(_SPACE, partition) for partition in range(_PARTITIONS)]
    return [
        prefixes[random_bytes[begin] % _PARTITIONS] + random_bytes[begin : begin + _KEY_BYTES]
        for begin in range(0, len(random_bytes), _KEY_BYTES)
    ]


def absent_keys(count: int) -> list[bytes]:
    """Return ``count`` keys of the same kind that were never stored."""
    return stored_keys(count, _MISS_SEED)


class Values:
    """Incompressible values of a fixed length, sliced from one pool of random bytes."""

    def __init__(self, value_bytes: int) -> None:
        self._value_bytes = value_bytes
        self._pool = Random(_VALUE_SEED).randbytes(_POOL_BYTES + value_bytes)

    def batch(self, first: int, count: int) -> list[bytes]:
        """Return the values of ``count`` consecutive keys, starting at index ``first``."""
        pool, length = self._pool, self._value_bytes
        offsets = [number * _STRIDE % _POOL_BYTES for number in range(first, first + count)]
        return [pool[offset : offset + length] for offset in offsets]
