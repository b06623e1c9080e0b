"""Lazily sorted keys: every range is complete and in order."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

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
