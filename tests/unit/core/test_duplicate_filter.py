"""Duplicate detection for forwarded requests."""

import tracemalloc

from kvbus.core.ordering.duplicate_filter import ForwardDeduplicator

BITS = 38


def test_batches_are_accepted_once_in_any_order_and_for_each_peer():
    forwards = ForwardDeduplicator(BITS)
    assert [forwards.accept(1, batch) for batch in (5, 3, 5, 4, 3)] == [True, True, False, True, False]
    assert forwards.accept(2, 5)


def test_a_duplicate_is_rejected_however_many_batches_came_between():
    forwards = ForwardDeduplicator(BITS)
    assert all(forwards.accept(1, batch) for batch in range(5000))
    assert not any(forwards.accept(1, batch) for batch in range(5000))


def test_a_peer_that_restarts_with_a_higher_or_lower_incarnation_is_accepted():
    forwards = ForwardDeduplicator(BITS)
    assert all(forwards.accept(1, 7 << BITS | batch) for batch in range(5000))
    assert forwards.accept(1, 8 << BITS)
    assert not forwards.accept(1, 7 << BITS | 4999)
    assert forwards.accept(1, 2 << BITS)


def test_memory_is_bounded_over_many_batches_and_restarts():
    forwards = ForwardDeduplicator(BITS)
    tracemalloc.start()
    try:
        for incarnation in range(10):
            for batch in range(10_000):
                forwards.accept(1, incarnation << BITS | batch)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 500_000
