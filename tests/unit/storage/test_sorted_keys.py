"""Lazily sorted keys: every range is complete and in order."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus_storage import sorted_keys
from kvbus_storage.sorted_keys import SortedKeys

KEYS = st.text("ab", max_size=9).map(str.encode)


@given(st.lists(st.tuples(st.sets(KEYS, max_size=30), KEYS, KEYS, st.booleans()), max_size=12))
def test_any_range_matches_a_full_sort(steps: list[tuple[set[bytes], bytes, bytes, bool]]) -> None:
    keys, known = SortedKeys(), set[bytes]()
    for new, start, end, is_copied in steps:
        keys.add(new - known, len(new - known))
        known |= new
        assert len(keys) == len(known)
        if is_copied:
            kept, keys = keys, keys.copy()
            keys.between(b"", b"b")
            kept.drop(len(kept))
        assert keys.between(start, end) == sorted(key for key in known if start <= key < end)


@pytest.mark.parametrize("seed", range(3))
def test_pages_stay_small_and_sorted_through_additions_and_removals(monkeypatch, seed):
    monkeypatch.setattr(sorted_keys, "_PAGE_KEYS", 32)
    monkeypatch.setattr(sorted_keys, "_MAX_UNSORTED_KEYS", 64)
    rng, keys, known = Random(seed), SortedKeys(), set()
    for _ in range(150):
        new = {b"prefix%04d" % rng.randrange(2000) for _ in range(rng.choice((1, 5, 100)))} - known
        keys.add(sorted(new, key=lambda key: key[::-1]), len(new))
        known |= new
        assert sum(map(len, keys._new.values())) < 64 + 32
        start, end = (b"prefix%04d" % number for number in sorted(rng.sample(range(2000), 2)))
        inside = sorted(key for key in known if start <= key < end)
        if rng.random() < 0.3:
            assert keys.between(start, end) == inside
            assert [key for chunk in keys.chunks(start, end, reverse=True) for key in chunk[::-1]] == inside[::-1]
            assert max(map(len, keys._runs[b"prefix"].pages)) <= 32
        elif rng.random() < 0.2:
            removed = inside[:: rng.choice((1, 50))]
            keys.remove(removed)
            known -= set(removed)
    assert keys.between(b"", b"q") == sorted(known)
