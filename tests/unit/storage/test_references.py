"""The commit log holds a large value of a Raft entry only once, and recovery and flushes restore its record."""

from dataclasses import replace
from errno import ENOSPC
from random import Random

import pytest

from kvbus.core.tick import Tick
from kvbus.node.group_commit import GroupCommit
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.syncer import VirtualSyncer
from kvbus_storage.format_error import FormatError
from kvbus_storage.log import commit_log
from kvbus_storage.log.format import Kind, LogRecord
from kvbus_storage.log.references import Expander, decode_references, encode_references
from tests.unit.storage.lsm_workload import TINY, Clock, opened, state_of

OPTIONS = replace(TINY, segment_bytes=1 << 20)
RANDOM = Random(1)
VALUES = {
    "random": [RANDOM.randbytes(5000) for _ in range(3)],
    "equal": [b"v" * 5000] * 3,
    "padded": [b" " * 100 + RANDOM.randbytes(4900) for _ in range(3)],
    "similar": [b'{"name": "the same start for every value", "n": %d' % number + b"x" * 4950 for number in range(3)],
}


def settle(engine, worker):
    engine.flush()
    for _ in range(5):
        worker.work()


@pytest.mark.parametrize("ending", ["recovered", "flushed"])
@pytest.mark.parametrize("kind", VALUES)
def test_value_is_logged_once_and_restored(kind, ending):
    disk, values, keys = MemoryDisk(), VALUES[kind], [b"a", b"b", b"c", b"small"]
    engine, worker = opened(disk, OPTIONS, Clock())
    engine.raft_log.append(7, 1, [1, 1], [b"head" + values[0] + values[1] + b"tail", b"head" + values[2]])
    records = [b"revision" + value for value in values] + [b"x"]
    engine.raft_log.apply(7, 2, keys, records)
    engine.commit()
    assert engine.stats()["log_bytes"] < 1.05 * sum(map(len, values))
    if ending == "flushed":
        settle(engine, worker)
        assert (engine.stats()["flushes"], engine.stats()["maintenance_failures"]) == (1, 0)
    engine, _ = opened(disk.kill(), OPTIONS, Clock())
    assert state_of(engine) == dict(zip(keys, records, strict=True))
    assert engine.raft_log.applied_index(7) == 2


def test_entry_of_an_earlier_segment_is_not_referred_to():
    disk, value = MemoryDisk(), VALUES["random"][0]
    engine, worker = opened(disk, OPTIONS, Clock())
    engine.raft_log.append(7, 1, [1], [value])
    engine.flush()
    engine.raft_log.apply(7, 1, [b"a"], [b"revision" + value])
    engine.commit()
    worker.work()
    assert state_of(opened(disk.kill(), OPTIONS, Clock())[0]) == {b"a": b"revision" + value}


def test_malformed_or_dangling_references_are_reported():
    value = VALUES["random"][0]
    payload = encode_references(7, 1, [b"a"], [b"revision" + value], 1, [value])
    for damaged in (b"\2" + payload[1:], payload + b"x", *(payload[:size] for size in range(len(payload)))):
        with pytest.raises(FormatError):
            decode_references(damaged)
    with pytest.raises(FormatError, match="Raft entry 1"):
        Expander().expand(LogRecord(40, 100, 1, 40, Kind.APPLIED_REFS, payload))


def test_record_refers_to_no_entry_of_a_closed_segment_while_the_next_one_cannot_begin(monkeypatch):
    def fail(*arguments, **options):
        raise OSError(ENOSPC, "No space left on device")

    disk, clock, value = MemoryDisk(), Clock(), VALUES["random"][0]
    engine, worker = opened(disk, OPTIONS, clock)
    for index, entry in enumerate([b"small", value], 1):
        engine.raft_log.append(7, index, [1], [entry])
        engine.commit()
    with monkeypatch.context() as full_disk:
        full_disk.setattr(commit_log, "begin_segment", fail)
        engine.flush()
    clock.now_s += 60
    engine.commit()
    engine.raft_log.apply(7, 2, [b"key"], [b"revision" + value])
    engine.commit()
    for _ in range(5):
        worker.work()
    assert state_of(opened(disk.kill(), OPTIONS, Clock())[0]) == {b"key": b"revision" + value}


def test_record_refers_to_no_entry_of_a_segment_that_closes_after_its_fsync():
    disk, value = MemoryDisk(), VALUES["random"][0]
    engine, _ = opened(disk, TINY, Clock())
    engine.apply([b"small"], [b"opens the segment"])
    engine.commit()
    syncer = VirtualSyncer(lambda end: None, lambda: None)
    commits = GroupCommit(engine, {}, syncer)
    engine.raft_log.append(7, 1, [1], [value])
    engine.begin_commit()
    assert engine.log_state.is_rotating
    engine.raft_log.apply(7, 1, [b"key"], [b"revision" + value])
    while engine.is_syncing:
        syncer.has_ended = syncer.is_busy
        commits.report(Tick(0.0, 0))
        engine.begin_commit()
    assert state_of(opened(disk.kill(), TINY, Clock())[0])[b"key"] == b"revision" + value
