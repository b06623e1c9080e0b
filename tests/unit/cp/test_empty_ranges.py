"""A read of an index skips the deleted entries that an earlier read has met, and never an entry that exists."""

from bisect import bisect_left
from itertools import batched, islice
from random import Random
from types import SimpleNamespace

import pytest

from kvbus_modes.cp.indexes import empty_ranges
from kvbus_modes.cp.indexes.empty_ranges import EmptyRanges

END = 10_000


def key(number):
    return b"%05d" % number


class Index:
    """An engine with the entries of one index. ``passed`` and ``seeks`` are the cost of the latest read."""

    def __init__(self, *, shows_tombstones=True):
        self.records, self.ranges = {}, EmptyRanges()
        self._engine = self if shows_tombstones else SimpleNamespace(scan=self._scan)

    def put(self, numbers):
        self.records |= dict.fromkeys(map(key, numbers), b"entry")
        self.ranges.shorten(map(key, numbers))

    def delete(self, numbers):
        self.records |= dict.fromkeys(map(key, numbers), b"")

    def read(self, low=0, high=END, *, reverse=False, limit=None):
        self.passed = self.seeks = 0
        chunks = self.ranges.read(self._engine, key(low), key(high), reverse=reverse)
        return [*islice((int(each) for keys, _ in chunks for each in keys), limit)]

    def iterate_with_tombstones(self, start, end, *, reverse):
        self.seeks += 1
        keys = sorted(self.records)
        keys = keys[bisect_left(keys, start) : bisect_left(keys, end)]
        for chunk in batched(keys[::-1] if reverse else keys, 200 if len(keys) > 200 else 7, strict=False):
            self.passed += len(chunk)
            yield [*chunk], [self.records[each] for each in chunk]

    def _scan(self, start, end):
        passed = [pair for pair in sorted(self.records.items()) if start <= pair[0] < end]
        self.passed += len(passed)
        return (pair for pair in passed if pair[1])


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("live", [[], [0], [999], [500], [0, 100, 200, 700, 999]], ids=str)
def test_repeated_read_passes_no_deleted_entry(live, reverse):
    index = Index()
    index.delete(range(1000))
    index.put(live)
    assert index.read(reverse=reverse) == sorted(live, reverse=reverse)
    for direction in (reverse, not reverse):
        assert (index.read(reverse=direction), index.passed) == (sorted(live, reverse=direction), len(live))


def test_engine_that_hides_its_tombstones_skips_those_at_both_ends():
    index = Index(shows_tombstones=False)
    index.delete(range(1000))
    index.put([500])
    assert [index.read(), index.read(), index.passed] == [[500], [500], 1]


def test_short_gaps_cause_no_seeks():
    index = Index()
    index.delete(range(1000))
    index.put(range(0, 1000, 9))
    assert [index.read(), index.read(), index.seeks] == [[*range(0, 1000, 9)]] * 2 + [1]


def test_queue_skips_its_finished_and_its_cancelled_jobs_while_new_ones_arrive_between_them():
    index = Index()
    index.delete([*range(500), *range(9000, 9500)])
    assert index.read() == []
    for first in range(1000, 1100, 10):
        jobs = range(first, first + 10)
        index.put(jobs)
        assert (index.read(), index.seeks) == ([*jobs], 1)
        assert index.passed <= 2 * len(jobs)
        index.delete(jobs)


@pytest.mark.parametrize("shows_tombstones", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_reads_equal_the_entries(monkeypatch, seed, shows_tombstones):
    monkeypatch.setattr(empty_ranges, "_MIN_TOMBSTONES", 2)
    monkeypatch.setattr(empty_ranges, "_MAX_RANGES", 5)
    rng, index = Random(seed), Index(shows_tombstones=shows_tombstones)
    for _ in range(300):
        first = rng.randrange(100)
        index.put(rng.sample(range(100), rng.randrange(3)))
        index.delete(range(first, first + rng.randrange(8)))
        low, high, reverse, limit = rng.randrange(70), rng.randrange(30, 110), rng.random() < 0.5, rng.randint(1, 30)
        live = [int(each) for each, entry in index.records.items() if entry and low <= int(each) < high]
        assert index.read(low, high, reverse=reverse, limit=limit) == sorted(live, reverse=reverse)[:limit]
        assert len(index.ranges._ranges) <= 5
