"""A lazily sorted set of keys, which sorts a small partition only when it is scanned."""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, filterfalse, groupby

_PREFIX_BYTES = 6
"""The length of the prefix by which keys are grouped. The prefix identifies a key's keyspace and partition."""
_PAGE_KEYS = 1024
"""A page that has more keys than this is split."""
_MAX_UNSORTED_KEYS = 8192
"""The keys of a prefix are sorted without a scan once this many are waiting. This bounds the cost of the next scan."""
_FIRST_CHUNK_KEYS = 16
_SPARSE_RATIO = 16
"""If a batch is smaller than ``1 / _SPARSE_RATIO`` of a page, its keys are inserted or removed one by one.

Otherwise the page is updated in one pass.
"""


@dataclass(slots=True, eq=False)
class _Run:
    """The sorted keys that share one prefix. They are stored in pages, so that no change touches all of them.

    Invariant: ``bounds[i]`` is greater than every key of ``pages[i]``, and is not greater than any key of later pages.
    """

    pages: list[list[bytes]]
    bounds: list[bytes]

    def add(self, keys: list[bytes]) -> None:
        keys.sort()
        for at, added in self._by_page(keys):
            page = self.pages[at]
            if len(added) * _SPARSE_RATIO < len(page):
                for key in added:
                    insort(page, key)
            else:
                page += added
                page.sort()
            if len(page) > _PAGE_KEYS:
                parts = [page[first : first + _PAGE_KEYS // 2] for first in range(0, len(page), _PAGE_KEYS // 2)]
                self.pages[at : at + 1] = parts
                self.bounds[at:at] = [part[0] for part in parts[1:]]

    def remove(self, keys: list[bytes]) -> None:
        """Remove ``keys``, which must be sorted and present."""
        for at, removed in self._by_page(keys):
            page = self.pages[at]
            if len(removed) * _SPARSE_RATIO < len(page):
                for key in removed:
                    del page[bisect_left(page, key)]
            else:
                page[:] = filterfalse(set(removed).__contains__, page)
            if not page and self.bounds:
                del self.pages[at], self.bounds[max(at - 1, 0)]

    def _by_page(self, keys: list[bytes]) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the index of each page that sorted ``keys`` belong to, with its share of the keys."""
        first = 0
        while first < len(keys):
            at = bisect_right(self.bounds, keys[first])
            end = bisect_left(keys, self.bounds[at], first) if at < len(self.bounds) else len(keys)
            yield at, keys[first:end]
            first = end

    def chunks(self, start: bytes, end: bytes, reverse: bool) -> Iterator[list[bytes]]:
        count = _FIRST_CHUNK_KEYS
        for at in range(bisect_right(self.bounds, start), bisect_left(self.bounds, end) + 1)[:: -1 if reverse else 1]:
            page = self.pages[at]
            low, high = bisect_left(page, start), bisect_left(page, end)
            while low < high:
                if reverse:
                    yield page[max(low, high - count) : high]
                    high -= count
                else:
                    yield page[low : min(high, low + count)]
                    low += count
                count = min(8 * count, _PAGE_KEYS)


class SortedKeys:
    """A set of distinct keys that supports range queries."""

    __slots__ = ("_new", "_runs", "_unchecked", "size")

    def __init__(self) -> None:
        # Both dicts group keys by prefix. ``_new`` has the keys that no scan has sorted yet, and ``_runs`` has the
        # rest.
        self._new: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self._runs: dict[bytes, _Run] = {}
        self.size = 0
        # The number of keys added since the last check for prefixes with too many unsorted keys.
        self._unchecked = 0

    def __len__(self) -> int:
        return self.size

    def add(self, keys: Iterable[bytes], count: int) -> None:
        """Add ``count`` keys, none of which may already be in the set."""
        new = self._new
        for key in keys:
            new[key[:_PREFIX_BYTES]].append(key)
        self.size += count
        self._unchecked += count
        if self._unchecked >= _PAGE_KEYS:
            self._unchecked = 0
            for prefix in [prefix for prefix, unsorted in new.items() if len(unsorted) >= _MAX_UNSORTED_KEYS]:
                self._run(prefix)

    def between(self, start: bytes, end: bytes) -> list[bytes]:
        """Return the keys with ``start <= key < end`` in order."""
        return list(chain.from_iterable(self.chunks(start, end, reverse=False)))

    def chunks(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[list[bytes]]:
        """Yield the keys with ``start <= key < end`` in chunks.

        ``reverse`` reverses the order of the chunks, but each chunk is still ascending.
        """
        for prefix in self._prefixes(start, end)[:: -1 if reverse else 1]:
            if run := self._run(prefix):
                yield from run.chunks(start, end, reverse)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Remove distinct keys, all of which must be in the set."""
        for prefix, group in groupby(sorted(keys), key=lambda key: key[:_PREFIX_BYTES]):
            run, removed = self._run(prefix), list(group)
            assert run is not None, "the keys are in the set"
            run.remove(removed)
            self.size -= len(removed)

    def _prefixes(self, start: bytes, end: bytes) -> list[bytes]:
        first, last = start[:_PREFIX_BYTES], end[:_PREFIX_BYTES]
        if first == last:
            return [first]
        return sorted(prefix for prefix in {**self._runs, **self._new} if first <= prefix <= last)

    def _run(self, prefix: bytes) -> _Run | None:
        """Return the keys that have this ``prefix``, after sorting the new ones."""
        if (new := self._new.pop(prefix, None)) is not None:
            self._runs.setdefault(prefix, _Run([[]], [])).add(new)
        return self._runs.get(prefix)

    def copy(self) -> SortedKeys:
        """Return a copy that preserves the sorting done so far."""
        other = SortedKeys()
        other._new.update({prefix: keys[:] for prefix, keys in self._new.items()})
        other._runs = {
            prefix: _Run([page[:] for page in run.pages], run.bounds[:]) for prefix, run in self._runs.items()
        }
        other.size = self.size
        return other

    def drop(self, limit: int) -> None:
        """Free about ``limit`` keys. The set must have no readers."""
        while limit > 0 and self._new:
            limit -= len(self._new.popitem()[1])
        while limit > 0 and self._runs:
            limit -= sum(map(len, self._runs.popitem()[1].pages))
