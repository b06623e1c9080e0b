"""A writer that reuses the context of each reply keeps the siblings of others, and its context stays small."""

from collections.abc import Iterable
from random import Random

import pytest

from kvbus_modes.ap.versions.context import ENTRY_BYTES, Context
from kvbus_modes.ap.versions.pruning import find_retired
from kvbus_modes.ap.versions.record import Sibling, decode_record, encode_record
from kvbus_modes.ap.versions.siblings import EpochLease, read
from tests.unit.ap.versions import context_of, put

PUTS = 1200
SMALL_BYTES = 50 * ENTRY_BYTES


def write(writers: Iterable[int], servers: int = 1) -> tuple[bytes, list[int]]:
    """Put once for each entry of ``writers``, and return the record and the size of each reply's context."""
    random, leases = Random(0), [EpochLease(server, 1, 1000) for server in range(servers)]
    record, contexts, values, sizes = None, dict[int, bytes](), dict[int, bytes](), list[int]()
    for number, writer in enumerate(writers):
        values[writer] = b"%d" % number
        record, contexts[writer] = put(record, random.choice(leases), contexts.get(writer, b""), values[writer])
        assert sorted(read(record, 0)[0]) == sorted(values.values())
        sizes.append(len(contexts[writer]))
    assert record is not None
    return record, sizes


@pytest.mark.parametrize("servers", [1, 3])
def test_context_and_record_stay_small_beside_a_sibling(servers: int) -> None:
    record, sizes = write((number == 1 for number in range(PUTS)), servers)
    assert max(sizes) < SMALL_BYTES
    assert len(record) < 2 * SMALL_BYTES


def test_reused_context_does_not_cover_a_version_that_only_another_writer_has_replaced() -> None:
    lease = EpochLease(0, 1, 1000)
    record, own = put(None, lease, b"", b"own")
    record, other = put(record, lease, b"", b"other")
    for _ in range(40):
        record, own = put(record, lease, own, b"own")
    isolated, _ = put(record, lease, other, b"replacement")
    _, own = put(isolated, lease, own, b"own")
    record, _ = put(record, EpochLease(1, 1, 1000), own, b"own")
    assert sorted(read(record, 0)[0]) == [b"other", b"own"]


def test_epochs_that_a_rare_writer_has_caused_are_pruned_once_the_siblings_are_resolved() -> None:
    record, _ = write(number % 100 == 0 for number in range(PUTS))
    record, _ = put(record, EpochLease(0, 1001, 2000), read(record, 0)[1])
    retired = find_retired(record, is_typed=False)
    assert retired is not None
    assert len(decode_record(retired.pruned())[0].context.events) == 1


def test_long_context_of_an_earlier_release_stops_growing() -> None:
    actor, lease = (0, 1), EpochLease(0, 1, 1000)
    lease.mint()
    dots = [(actor, counter) for counter in range(1, 301) if counter != 2]
    other = Sibling((actor, 2), Context.from_bytes(b""), 1, None, b"other")
    record = encode_record([other, Sibling(dots[-1], Context.from_bytes(context_of(*dots[:-1])), 2, None, b"own")])
    grown = context = context_of(*dots)
    for _ in range(50):
        record, context = put(record, lease, context, b"own")
    assert sorted(read(record, 0)[0]) == [b"other", b"own"]
    assert len(context) <= len(grown) + ENTRY_BYTES
