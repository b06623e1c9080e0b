"""A lazily sorted set of keys, which sorts only the parts that are scanned."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable

_PREFIX_BYTES = 6
"""The length of the prefix by which keys are grouped. It identifies the keyspace and partition that a scan reads."""
_FOLD_RATIO = 8


class _Run:
    """The sorted keys that share one prefix.

    New keys go into a short list. The short list is merged into the long list once it exceeds an eighth of the long
    list's length. A scan therefore sorts only the short list and merges the matching ranges of both lists, instead of
    sorting all keys.
    """

    __slots__ = ("recent", "settled")

    def __init__(self, recent: list[bytes], settled: list[bytes]) -> None:
        self.recent, self.settled = recent, settled

    def add(self, keys: list[bytes]) -> None:
        self.recent += keys
        self.recent.sort()
        if len(self.recent) * _FOLD_RATIO > len(self.settled):
            self.settled += self.recent
            self.settled.sort()
            self.recent = []

    def between(self, start: bytes, end: bytes) -> list[bytes]:
        keys = _between(self.settled, start, end)
        if recent := _between(self.recent, start, end):
            keys += recent
            keys.sort()
        return keys


class SortedKeys:
    """A set of distinct keys that supports range queries."""

    __slots__ = ("_new", "_runs", "_size")

    def __init__(self) -> None:
        # Keys grouped by prefix. _new has the keys that no scan has sorted yet, and _runs has the others.
        self._new: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self._runs: dict[bytes, _Run] = {}
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, keys: Iterable[bytes], count: int) -> None:
        """Add ``count`` keys, none of which may already be in the set."""
        new = self._new
        for key in keys:
            new[key[:_PREFIX_BYTES]].append(key)
        self._size += count

    def between(self, start: bytes, end: bytes) -> list[bytes]:
        """Return the keys with ``start <= key < end`` in order."""
        first, last = start[:_PREFIX_BYTES], end[:_PREFIX_BYTES]
        if first == last:
            return self._between_in_group(first, start, end)
        found: list[bytes] = []
        for head in sorted(head for head in {**self._runs, **self._new} if first <= head <= last):
            found += self._between_in_group(head, start, end)
        return found

    def _between_in_group(self, head: bytes, start: bytes, end: bytes) -> list[bytes]:
        run, new = self._runs.get(head), self._new.pop(head, None)
        if run is None:
            if new is None:
                return []
            run = self._runs[head] = _Run([], [])
        if new is not None:
            run.add(new)
        return run.between(start, end)

    def copy(self) -> SortedKeys:
        """Return a copy that preserves the sorting done so far."""
        other = SortedKeys()
        other._new.update({head: keys[:] for head, keys in self._new.items()})
        other._runs = {head: _Run(run.recent[:], run.settled[:]) for head, run in self._runs.items()}
        other._size = self._size
        return other

    def drop(self, most: int) -> None:
        """Free about ``most`` keys. The set must have no readers."""
        while most > 0 and self._new:
            most -= len(self._new.popitem()[1])
        while most > 0 and self._runs:
            run = self._runs.popitem()[1]
            most -= len(run.recent) + len(run.settled)


def _between(keys: list[bytes], start: bytes, end: bytes) -> list[bytes]:
    return keys[bisect_left(keys, start) : bisect_left(keys, end)]
