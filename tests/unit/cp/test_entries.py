"""Applying an encoded entry has the effects of its writes."""

from hypothesis import given
from hypothesis import strategies as st

from kvbus_modes.cp.raft.entries import Change, apply, make_record

# This revision ends like a column without conditions.
WRONG_REVISION = b"\x01\0\0\0\xff\xff\xff\xff"
WRITES = st.tuples(st.none() | st.binary(max_size=9), st.sampled_from([None, WRONG_REVISION]))


@given(st.dictionaries(st.binary(max_size=9), WRITES, max_size=3), st.sampled_from([0, 5000]))
def test_an_entry_stores_exactly_the_writes_whose_conditions_hold(writes, expires_at_ms):
    values, expected = [each[0] for each in writes.values()], [each[1] for each in writes.values()]
    entry = Change(list(writes), values, expected, 1000, expires_at_ms).encode()
    applied = apply([entry], 7, lambda keys: [None] * len(keys))
    assert applied.records == {
        key: b"" if value is None else make_record(7, value, expires_at_ms)
        for key, (value, revision) in writes.items()
        if revision is None
    }
    assert [outcome == 7 for outcome in applied.outcomes[0]] == [revision is None for revision in expected]
    assert applied.has_expiries == bool(expires_at_ms)
