"""The Raft entries that a flush logs again before it deletes the old log segments."""

from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_lsm
from tests.workers import HandWorker


def test_flush_relogs_a_bounded_part_of_applied_entries_and_memory_keeps_all() -> None:
    disk, worker = MemoryDisk(), HandWorker()
    options = EngineOptions()
    engine = open_lsm(disk, options, worker)
    log = engine.raft_log
    log.append(7, 1, [1] * 200, [b"%0100000d" % index for index in range(1, 201)])
    log.apply(7, 199, [b"k"], [b"v"])
    engine.flush()
    worker.work()
    assert engine.stats()["log_bytes"] < 5 << 20
    assert (log.first_index(7), log.last_index(7), log.entries(7, 1, 1)) == (1, 200, [b"%0100000d" % 1])
    log.save_hard_state(7, HardState(2, 1))
    log.trim(7, 3, 1)
    engine.commit()
    again = open_lsm(disk.kill(), options, HandWorker()).raft_log
    first = again.first_index(7)
    assert 150 < first < 200
    assert (again.applied_index(7), again.hard_state(7), again.term(7, first - 1)) == (199, HardState(2, 1), 1)
    assert again.entries(7, first, 200) == log.entries(7, first, 200)
