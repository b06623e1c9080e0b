"""The preview of a request agrees with the decoded request, whether or not the preview decodes it."""

from hypothesis import example, given
from hypothesis import strategies as st

from kvbus.wire.cbor import dumps
from kvbus.wire.request_preview import keys_in, preview

KEYSPACES = ("default", "a", "ackey", "ledger")


@given(
    request_id=st.integers(0, 1 << 40) | st.binary(max_size=16),
    op=st.sampled_from(["get", "put", "delete", "incr", "cas"]),
    keyspace=st.sampled_from([None, *KEYSPACES, "absent"]),
    is_keyspace_last=st.booleans(),
    key=st.binary(min_size=1, max_size=20) | st.sampled_from([b"ks", b"deadline_ms"]),
    deadline_ms=st.none() | st.integers(1, 600_000),
)
@example(request_id=1, op="put", keyspace="ackey", is_keyspace_last=False, key=b"k", deadline_ms=2000)
@example(request_id=1, op="put", keyspace="ledger", is_keyspace_last=True, key=b"k", deadline_ms=None)
def test_single_key_request_is_previewed_correctly(request_id, op, keyspace, is_keyspace_last, key, deadline_ms):
    named = {} if keyspace is None else {"ks": keyspace}
    middle = {"key": key, **named} if is_keyspace_last else {**named, "key": key}
    body = dumps({"id": request_id, "op": op, **middle, **({"deadline_ms": deadline_ms} if deadline_ms else {})})
    *described, encoded_id = preview(body, KEYSPACES)
    assert described == ["" if keyspace == "absent" else keyspace or "default", op != "get", 1, deadline_ms or 5000]
    assert encoded_id in (None, dumps(request_id))


def test_usual_request_is_not_decoded():
    assert preview(dumps({"id": 7, "op": "put", "ks": "a", "key": b"k", "deadline_ms": 2000}), KEYSPACES)[4] == b"\7"


def test_transaction_writes_only_with_puts_or_deletes_and_names_all_its_keys():
    reading = {"id": 1, "op": "txn", "expect": [[b"a", 1]], "get": [b"b"]}
    writing = dumps({**reading, "put": [[b"c", b"value"]], "delete": [b"d"]})
    assert [preview(body, KEYSPACES)[1] for body in (dumps(reading), writing)] == [False, True]
    assert sorted(keys_in(writing)) == [b"a", b"b", b"c", b"d"]


def test_long_deadline_of_a_watch_does_not_slow_down_the_checks_of_its_flow():
    assert preview(dumps({"id": 1, "op": "watch", "deadline_ms": 600_000}), KEYSPACES)[3] == 5000
