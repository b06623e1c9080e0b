"""External tables are ingested atomically, and only into empty key ranges."""

import pytest

from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.worker import keep_on
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine, open_lsm
from kvbus_storage.table.output import OutputPlan, write_tables
from kvbus_storage.table.writer import TableWriter
from tests.workers import HandWorker

LOWEST, HIGHEST = b"", b"\xff" * 40


def deliver(disk: MemoryDisk, name: str, records: dict[bytes, bytes]) -> None:
    """Write a table file of ``records`` to the disk, as another engine would."""
    plan = OutputPlan(
        first_number=7, lsn=99, guards=(), table_bytes=1 << 20, block_bytes=256, compression="lz4"
    )  # fmt: skip
    other = MemoryDisk()
    (meta,) = write_tables(other, [(sorted(records), [records[key] for key in sorted(records)])], plan)
    disk.create(name).append(other.read(f"table-{meta.number:08d}"))


def records_of(letter: str, count: int = 200) -> dict[bytes, bytes]:
    return {b"%s%03d" % (letter.encode(), number): b"%d" % number * 9 for number in range(count)}


def ingested(engine: LsmEngine, worker: HandWorker, *names: str) -> Exception | None:
    results: list[Exception | None] = []
    engine.ingest(names, results.append)
    worker.drain()
    (outcome,) = results
    return outcome


@pytest.fixture
def worker() -> HandWorker:
    return HandWorker()


def test_ingested_tables_are_readable_and_survive_a_restart(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    engine.apply([b"b"], [b"own"])
    engine.commit()
    deliver(disk, "incoming-2", records_of("c"))
    deliver(disk, "incoming-1", records_of("a"))
    assert ingested(engine, worker, "incoming-2", "incoming-1") is None
    expected = {**records_of("a"), b"b": b"own", **records_of("c")}
    assert dict(engine.scan(LOWEST, HIGHEST)) == expected
    assert not [name for name in disk.list() if name.startswith("incoming")]
    engine.apply([b"a000"], [b"newer"])
    engine.flush()
    worker.drain()
    assert open_lsm(disk.kill(), EngineOptions(), worker).get(b"a000") == b"newer"


def test_ingestion_into_a_nonempty_range_is_rejected(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    engine.apply([b"a1"], [b"own"])
    deliver(disk, "incoming", records_of("a"))
    refusal = ingested(engine, worker, "incoming")
    assert isinstance(refusal, ConfigError)
    assert "drop the range first" in str(refusal)
    assert dict(engine.scan(LOWEST, HIGHEST)) == {b"a1": b"own"}
    engine.drop_range(b"a", b"b")
    assert ingested(engine, worker, "incoming") is None
    assert dict(engine.scan(LOWEST, HIGHEST)) == records_of("a")


def test_key_written_during_ingestion_wins(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "incoming", records_of("a"))
    results: list[Exception | None] = []
    engine.ingest(["incoming"], results.append)
    engine.apply([b"a007"], [b"newer"])
    engine.flush()
    while worker.work():
        engine.flush_due()
    assert results == [None]
    assert (engine.get(b"a007"), engine.get(b"a008")) == (b"newer", b"8" * 9)
    assert open_lsm(disk.kill(), EngineOptions(), worker).get(b"a007") == b"newer"


def test_overlapping_or_corrupt_files_change_nothing(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "one", records_of("a"))
    deliver(disk, "two", records_of("a", 100))
    assert isinstance(ingested(engine, worker, "one", "two"), CorruptionError)
    disk.files["two"].data[40] ^= 1
    assert isinstance(ingested(engine, worker, "two"), CorruptionError)
    assert list(engine.scan(LOWEST, HIGHEST)) == []
    assert [name for name in disk.list() if "table" in name] == []
    with pytest.raises(FileNotFoundError):
        engine.ingest(["three"], lambda outcome: None)


def test_ingesting_no_files_does_nothing(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    assert ingested(engine, worker) is None
    engine.apply([b"a"], [b"1"])
    engine.flush()
    worker.drain()
    assert open_lsm(disk.kill(), EngineOptions(), worker).get(b"a") == b"1"


def test_a_file_whose_keys_do_not_ascend_is_rejected(worker: HandWorker) -> None:
    disk, other = MemoryDisk(), MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    writer = TableWriter(other, 1, block_bytes=64, compression="none", sync_bytes=1 << 20, give_way=keep_on, times={})
    writer.add([b"a", b"m", b"c", b"z"], [b"v" * 30] * 4)
    writer.finish(5)
    disk.create("one").append(other.read("table-00000001"))
    assert isinstance(ingested(engine, worker, "one"), CorruptionError)
    assert list(engine.scan(LOWEST, HIGHEST)) == []
    assert disk.list().count("one") == 1


def test_input_files_are_removed_before_completion_is_reported(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "one", records_of("a"))
    results: list[bool] = []
    engine.ingest(["one"], lambda outcome: results.append(outcome is None and "one" not in disk.list()))
    worker.drain()
    assert results == [True]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_earlier_tombstone_does_not_hide_ingested_data(worker: HandWorker, is_flushed: bool) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    engine.apply([b"a007"], [b"old"])
    engine.purge([b"a007"])
    if is_flushed:
        engine.flush()
        worker.drain()
    deliver(disk, "incoming", records_of("a"))
    assert ingested(engine, worker, "incoming") is None
    assert engine.get(b"a007") == b"7" * 9
    engine.apply([b"z"], [b"1"])
    engine.flush()
    worker.drain()
    assert open_lsm(disk.kill(), EngineOptions(), worker).get(b"a007") == b"7" * 9


def test_key_removed_while_ingestion_is_queued_does_not_hide_ingested_data(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "incoming", records_of("a"))
    engine.apply([b"z"], [b"1"])
    engine.flush()
    engine.apply([b"a007"], [b"old"])
    results: list[Exception | None] = []
    engine.ingest(["incoming"], results.append)
    engine.purge([b"a007"])
    engine.commit()
    while worker.work() or engine.compact_due() or worker.work():
        pass
    assert results == [None]
    assert engine.get(b"a007") == b"7" * 9


def test_tombstones_in_other_ranges_do_not_delay_ingestion(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "incoming", records_of("a"))
    engine.purge([b"z"])
    results: list[Exception | None] = []
    engine.ingest(["incoming"], results.append)
    for _ in range(3):
        engine.purge([b"z"])
        engine.commit()
        worker.work()
        engine.compact_due()
    assert results == [None]
    assert engine.stats()["flushes"] == 0


def test_range_dropped_during_ingestion_stays_dropped(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(), worker)
    deliver(disk, "incoming", records_of("a"))
    results: list[Exception | None] = []
    engine.ingest(["incoming"], results.append)
    engine.drop_range(b"a050", b"b")
    for _ in range(2):
        worker.drain()
        assert results == [None]
        assert (
            len(list(engine.scan(LOWEST, HIGHEST)))
            == len(list(open_lsm(disk.kill(), EngineOptions(), worker).scan(b"", b"z")))
            == 50
        )
        engine.purge([b"z"])
        engine.flush()


def test_drop_hides_ingested_data_after_a_power_cut_loses_lsns(worker: HandWorker) -> None:
    disk, options = MemoryDisk(), EngineOptions(sync="none")
    engine = open_lsm(disk, options, worker)
    for number in range(10):
        engine.apply([b"own%d" % number], [b"x"])
        engine.commit()
    deliver(disk, "incoming", records_of("a"))
    assert ingested(engine, worker, "incoming") is None
    for image in disk.images():
        engine = open_lsm(image, options, worker)
        engine.drop_range(b"a", b"b")
        assert list(engine.scan(b"a", b"b")) == []


def test_corruption_in_the_ingested_range_is_reported(worker: HandWorker) -> None:
    disk = MemoryDisk()
    engine = open_lsm(disk, EngineOptions(compression="none"), worker)
    engine.apply([b"a1"], [b"x" * 50])
    engine.flush()
    worker.drain()
    (name,) = [name for name in disk.list() if name.startswith("table")]
    disk.files[name].data[30] ^= 0xFF
    engine.apply([b"z"], [b"1"])
    engine.flush()
    deliver(disk, "incoming", records_of("a"))
    assert isinstance(ingested(engine, worker, "incoming"), CorruptionError)
