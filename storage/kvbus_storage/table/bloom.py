"""Bloom filters, using MurmurHash3 from mmh3. This is the only module that calls rbloom.

A key is hashed once, and the same hash is used for every filter.

Source: FORMATS.md, "Table"; Bloom, "Space/time trade-offs in hash coding with allowable errors" (1970).
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat

from mmh3 import hash128
from rbloom import Bloom

BITS_PER_KEY = 10
PROBES_BYTES, _MAX_PROBES = 8, 64
_FALSE_POSITIVE_RATE = 0.0082
"""The optimal false positive rate for ten bits per key, which is ``0.6185 ** 10``."""


def hash_key(key: bytes) -> int:
    """Return the signed 128-bit MurmurHash3_x64_128 (seed 0) of ``key``, for use with the filters."""
    return hash128(key, 0, True, True)


def hash_keys(keys: Sequence[bytes]) -> Iterator[int]:
    """Yield :func:`hash_key` of each of ``keys``."""
    return map(hash128, keys, repeat(0), repeat(True), repeat(True))


@dataclass(slots=True, eq=False)
class Filter:
    """The Bloom filter of a table. ``hashed in filter.bloom`` is false only if the table does not have the key."""

    bloom: Bloom

    @classmethod
    def of_hashes(cls, hashes: Sequence[int]) -> Filter:
        """Build the filter of the keys with these hashes (:func:`hash_key`)."""
        # Using int as the hash function passes the hashes through without calling Python code.
        bloom = Bloom(max(len(hashes), 1), _FALSE_POSITIVE_RATE, int)
        bloom.update(hashes)  # pyright: ignore[reportUnknownMemberType]
        return cls(bloom)

    @classmethod
    def decode(cls, data: bytes) -> Filter:
        """Decode the output of :meth:`encode`.

        Raises:
            ValueError: The bytes are not a valid filter.
        """
        probes = int.from_bytes(data[:PROBES_BYTES], "little")
        if len(data) <= PROBES_BYTES or not 0 < probes <= _MAX_PROBES:
            raise ValueError(f"is not a valid filter: {len(data)} bytes, {probes} probes")
        return cls(Bloom.load_bytes(data, int))

    def __reduce__(self) -> tuple[Callable[[bytes], Filter], tuple[bytes]]:
        return Filter.decode, (self.encode(),)

    def encode(self) -> bytes:
        return self.bloom.save_bytes()

    @property
    def size_bytes(self) -> int:
        return self.bloom.size_in_bits // 8
