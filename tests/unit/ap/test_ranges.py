"""The size limits of a replica's SCAN response, and the validation of a peer's response."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.metrics import Metrics
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_modes.ap.replica.ranges import ANSWER_WORK, ScanResult, collect, fit_work
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.context import join_all
from kvbus_modes.ap.versions.record import Sibling, encode_record
from kvbus_modes.ap.versions.siblings import EpochLease
from tests.sim.support.copies import version
from tests.workers import NO_WORKER

SPACE = Keyspace(name="default")
EVERYTHING = 1 << 32


def replica_with(*records: bytes, partitions: int = 1) -> Replica:
    """Return a replica that holds each record under its own key, filling the partitions in order."""
    engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)
    keys = [SPACE.engine_head(n * partitions // len(records)) + b"%06d" % n for n in range(len(records))]
    engine.apply(keys, list(records))
    return Replica(engine, Metrics(), EpochLease(0, 1, 1))


def all_of(replica: Replica, limit: int = EVERYTHING, prefix: bytes = b"") -> ScanResult:
    return collect(replica, SPACE.engine_head(0), SPACE.engine_head(0xFF) + b"\xff" * 9, prefix, limit)


def conflict(count: int, entries: int = 0) -> bytes:
    """Return a record of ``count`` deleted siblings, each with a context of ``entries`` single dots."""
    context = join_all((), [((1, epoch), 2) for epoch in range(entries)])
    return encode_record([Sibling(((2, 5), n + 1), context, 5, None, None) for n in range(count)])


def work_of(record: bytes) -> int:
    return fit_work([record], EVERYTHING)[1]


def test_scan_exhausts_a_range_across_partitions() -> None:
    found = all_of(replica_with(*[version(b"v")] * 30, partitions=4))
    assert (len(found.keys), len(found.records), found.exhausted) == (30, 30, True)
    assert found.keys == sorted(found.keys)


def test_response_stops_at_the_requested_record_count() -> None:
    found = all_of(replica_with(*[version(b"v")] * 30), limit=7)
    assert (len(found.keys), found.exhausted) == (7, False)


def test_response_never_exceeds_the_per_tick_record_limit() -> None:
    found = all_of(replica_with(*[version(None)] * 5000))
    assert (len(found.keys), found.exhausted, found.work) == (ANSWER_WORK, False, ANSWER_WORK)


def test_response_stops_at_its_byte_limit() -> None:
    found = all_of(replica_with(*[version(bytes(100_000))] * 30))
    assert (len(found.keys), found.exhausted) == (11, False)


@pytest.mark.parametrize("record", [conflict(100), conflict(1, 3000), conflict(30, 50)])
def test_expensive_records_are_returned_in_small_nonempty_batches(record: bytes) -> None:
    found = all_of(replica_with(*[record] * 50))
    assert not found.exhausted
    assert len(found.keys) == -(-ANSWER_WORK // work_of(record))
    assert len(found.keys) < 4


def test_large_values_take_no_longer_than_small_ones() -> None:
    values = encode_record([Sibling(((2, 5), n + 1), join_all((), ()), 5, None, bytes(10_000)) for n in range(2)])
    assert work_of(version(bytes(10_000))) == work_of(version(b"")) == 1
    assert work_of(values) == work_of(conflict(2))
    assert work_of(b"\x01\x00\x00") == 1


def test_peer_response_must_match_the_request() -> None:
    start, end = SPACE.engine_head(1), SPACE.engine_head(3)
    a, b, c = (SPACE.engine_head(1) + name for name in (b"ka", b"kb", b"kc"))
    good = version(b"v")
    assert ScanResult([a, b, c], [good] * 3, False).is_valid_for(start, end, b"k")
    assert ScanResult([], [], True).is_valid_for(start, end, b"k")
    for refused in (
        ScanResult([], [], False),
        ScanResult([b, a], [good] * 2, True),
        ScanResult([a, a], [good] * 2, True),
        ScanResult([SPACE.engine_head(0) + b"ka"], [good], True),
        ScanResult([SPACE.engine_head(3) + b"ka"], [good], True),
        ScanResult([SPACE.engine_head(1) + b"j"], [good], True),
        ScanResult([a], [good[:-1]], True),
        ScanResult(
            [SPACE.engine_head(1) + b"k%06d" % n for n in range(ANSWER_WORK + 1)], [good] * (ANSWER_WORK + 1), False
        ),
    ):
        assert not refused.is_valid_for(start, end, b"k")
