"""Finds the indexes whose prefix a key has, in a time that does not grow with the number of the others."""

from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache

from kvbus.core.indexes.definition import definition_of
from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES


class PrefixTable:
    """Divides the keys into intervals in which all have the same prefixes. Prefixes may nest or be equal."""

    def __init__(self, prefixes: Sequence[bytes]) -> None:
        ranges = [(prefix, prefix + AFTER_ALL) for prefix in prefixes]
        self._bounds = sorted(dict.fromkeys(bound for pair in ranges for bound in pair))
        self._numbers = [
            tuple(number for number, (low, high) in enumerate(ranges) if low <= start < high)
            for start in (b"", *self._bounds)
        ]

    def numbers(self, engine_key: bytes) -> tuple[int, ...]:
        """Return the positions in ``prefixes`` of those that the user key has."""
        return self._numbers[bisect_right(self._bounds, engine_key[ENGINE_HEAD_BYTES:])]


@lru_cache
def prefix_table(definitions: tuple[str, ...]) -> PrefixTable:
    return PrefixTable([definition_of(text).prefix for text in definitions])
