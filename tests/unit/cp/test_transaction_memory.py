"""The memory that the leader needs to evaluate a transaction on many large values."""

import tracemalloc

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.transaction import Transaction, Write
from kvbus.errors import TooLarge
from kvbus_modes.cp.raft.entries import make_record
from kvbus_modes.cp.requests.counters import PendingRecords
from kvbus_modes.cp.requests.transactions import build_request, evaluate

KEYS = [b"k%d" % number for number in range(1000)]
VALUE, REVISION, INDEX = bytes(20_000), 7, 9
MAX_BYTES = 10 * len(VALUE)


def delete_all(expected_revision, reads=(), max_bytes=MAX_BYTES):
    """Evaluate a transaction that checks and deletes every key. Return its writes and its results."""
    expected, writes = dict.fromkeys(KEYS, expected_revision), dict.fromkeys(KEYS, Write(None))
    transaction = Transaction(KEYS, expected, writes, reads, once=None)
    request = build_request(transaction, Keyspace(name="k"), b"", 0, 1000)
    records = PendingRecords([], INDEX, lambda keys: [make_record(REVISION, VALUE, 0) for _ in keys])
    return evaluate(request, records, None, INDEX, 0, max_bytes, None, None)


@pytest.mark.parametrize(
    ("revision", "reads", "last"),
    [(REVISION, (), (INDEX, [b"committed"])), (1, (), (0, [b"conflict"])), (1, KEYS, (0, [b"conflict"]))],
)
def test_values_that_no_reply_can_hold_are_not_kept(revision, reads, last):
    tracemalloc.start()
    try:
        _, results = delete_all(revision, reads)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert results == [(REVISION, [])] * len(KEYS) + [last]
    assert peak_bytes < len(KEYS) * len(VALUE) // 4


def test_read_values_are_returned_up_to_the_limit_after_many_checked_ones():
    _, results = delete_all(REVISION, KEYS[-10:])
    assert results[-12:-1] == [(REVISION, [])] + [(REVISION, [VALUE])] * 10
    writes, results = delete_all(REVISION, KEYS[-12:])
    assert (writes, type(results[0])) == ({}, TooLarge)


def test_a_conflict_returns_all_values_if_they_fit():
    _, results = delete_all(1, max_bytes=len(KEYS) * len(VALUE))
    assert results[:-1] == [(REVISION, [VALUE])] * len(KEYS)
