"""The order in which a commit writes, does other work, and syncs."""

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import RECORD_HEAD_BYTES, Kind
from kvbus_storage.log.recovery import recover_log
from kvbus_storage.options import EngineOptions


def opened(disk: MemoryDisk) -> CommitLog:
    """Return a log on an empty disk, with an open segment."""
    tail = recover_log(disk, 1, lambda record, segment: None)
    log = CommitLog(disk, EngineOptions(), tail, clock=lambda: 0.0, on_sync=None)
    log.ensure_segment()
    return log


def test_commit_runs_other_work_between_the_write_and_the_fsync() -> None:
    log = opened(MemoryDisk())
    found: list[tuple[int, int, int]] = []

    def look(size_bytes: int) -> None:
        found.append((size_bytes, log.last_lsn, log.durable_lsn))

    log.add(Kind.RECORD, b"payload", lambda: None)
    assert log.commit(look) == 1
    assert found == [(RECORD_HEAD_BYTES + len(b"payload"), 1, 0)]
    log.commit(look)
    assert found[1:] == [(0, 1, 1)]


def test_immediate_disk_failure_stops_the_log() -> None:
    disk = MemoryDisk()
    log = opened(disk)
    log.add(Kind.RECORD, bytes(64 << 10), lambda: None)
    disk.fail_sync = True
    with pytest.raises(OSError, match="Input/output"):
        log.commit(lambda size_bytes: pytest.fail("nothing is done after an error"))
    assert not log.running
    assert log.durable_lsn == 0
