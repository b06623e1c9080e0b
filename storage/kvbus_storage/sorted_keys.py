"""A lazily sorted set of keys, which sorts only the parts that are scanned."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import filterfalse, groupby

_PREFIX_BYTES = 6
"""The length of the prefix by which keys are grouped. The prefix identifies a key's keyspace and partition."""
_FOLD_RATIO = 8
_FIRST_CHUNK_KEYS, _MAX_CHUNK_KEYS = 16, 1024
_SPARSE_RATIO = 64
"""If a batch is smaller than ``1 / _SPARSE_RATIO`` of the sorted list, its keys are inserted or removed one by one.

Otherwise the list is updated in one pass.
"""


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
        if len(keys) * _SPARSE_RATIO < len(self.recent):
            for key in keys:
                insort(self.recent, key)
        else:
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

    def chunks(self, start: bytes, end: bytes, reverse: bool) -> Iterator[list[bytes]]:
        count = _FIRST_CHUNK_KEYS
        while True:
            keys = _edge(self.settled, start, end, count, reverse)
            if recent := _edge(self.recent, start, end, count, reverse):
                keys = _edge(sorted(keys + recent), start, end, count, reverse)
            if keys:
                yield keys
            if len(keys) < count:
                return
            start, end = (start, keys[0]) if reverse else (keys[-1] + b"\0", end)
            count = min(2 * count, _MAX_CHUNK_KEYS)


class SortedKeys:
    """A set of distinct keys that supports range queries."""

    __slots__ = ("_new", "_runs", "_size")

    def __init__(self) -> None:
        # Both dicts group keys by prefix. ``_new`` has the keys that no scan has sorted yet, and ``_runs`` has the
        # rest.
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
        found: list[bytes] = []
        for head in self._heads(start, end):
            if run := self._run(head):
                found += run.between(start, end)
        return found

    def chunks(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[list[bytes]]:
        """Yield the keys with ``start <= key < end`` in chunks.

        ``reverse`` reverses the order of the chunks, but each chunk is still ascending.
        """
        for head in self._heads(start, end)[:: -1 if reverse else 1]:
            if run := self._run(head):
                yield from run.chunks(start, end, reverse)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Remove distinct keys, all of which must be in the set."""
        for head, group in groupby(sorted(keys), key=lambda key: key[:_PREFIX_BYTES]):
            run, removed = self._run(head), list(group)
            assert run is not None, "the keys are in the set"
            _remove(run.recent, removed)
            _remove(run.settled, removed)
            self._size -= len(removed)

    def _heads(self, start: bytes, end: bytes) -> list[bytes]:
        first, last = start[:_PREFIX_BYTES], end[:_PREFIX_BYTES]
        if first == last:
            return [first]
        return sorted(head for head in {**self._runs, **self._new} if first <= head <= last)

    def _run(self, head: bytes) -> _Run | None:
        """Return the keys that have the prefix ``head``, after sorting the new ones."""
        if (new := self._new.pop(head, None)) is not None:
            self._runs.setdefault(head, _Run([], [])).add(new)
        return self._runs.get(head)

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


def _edge(keys: list[bytes], start: bytes, end: bytes, count: int, reverse: bool) -> list[bytes]:
    """Return the first ``count`` keys of a range, or the last ones if ``reverse``."""
    low, high = bisect_left(keys, start), bisect_left(keys, end)
    return keys[max(low, high - count) : high] if reverse else keys[low : min(high, low + count)]


def _remove(keys: list[bytes], removed: list[bytes]) -> None:
    """Remove from ``keys`` every key that is also in ``removed``. Both lists are sorted."""
    low, high = bisect_left(keys, removed[0]), bisect_right(keys, removed[-1])
    if high - low <= len(removed) * _SPARSE_RATIO:
        keys[low:high] = filterfalse(set(removed).__contains__, keys[low:high])
        return
    for key in removed:
        at = bisect_left(keys, key)
        if keys[at : at + 1] == [key]:
            del keys[at]
