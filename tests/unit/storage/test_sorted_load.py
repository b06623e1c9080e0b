"""A sorted load has the same result as ordinary writes, whatever the engine holds and whenever it fails."""

from errno import ENOSPC
from random import Random

import pytest

from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk
from kvbus.store.sorted_load import Loader, SortedLoad, pack_page, unpack_page
from kvbus_storage import EngineOptions, open_engine, open_lsm
from kvbus_storage.lsm.manifest_format import AddedTable, VersionEdit
from tests.workers import HandWorker

pytestmark = pytest.mark.tier("data")


PREFIX, END = bytes(5) + b"\1", bytes(5) + b"\2"
OPTIONS = EngineOptions(table_bytes=1024, level1_bytes=1024, level_ratio=2, level0_runs=2, block_bytes=128)


def pairs_of(numbers, record=b"loaded"):
    return [(PREFIX + b"%04d" % number, record) for number in numbers]


class Receiver:
    def __init__(self, options=OPTIONS, engine=None):
        self.disk, self.worker, self.is_open = MemoryDisk(), HandWorker(), True
        self.engine = engine or open_lsm(self.disk, options, self.worker)
        self.loader = Loader(self.engine)

    def begin(self, pairs, **options):
        load = SortedLoad(
            self.loader, is_open=lambda: self.is_open, prefixes=lambda: [PREFIX], on_loaded=lambda _: None, **options
        )
        load.add([pack_page(pairs)], is_last=True)
        return load

    def work(self):
        self.worker.drain()

    def finish(self, load):
        """Run the jobs, and return the pairs that need ordinary writes."""
        self.work()
        assert not load.is_loading
        return [pair for page in load.leftovers for pair in zip(*unpack_page(page), strict=True)]

    def write(self, pairs):
        self.engine.apply([key for key, _ in pairs], [record for _, record in pairs])
        self.engine.commit()

    def stored(self):
        return list(self.engine.scan(PREFIX, END))

    def restarted(self):
        return list(open_lsm(self.disk.crash(Random(1)), OPTIONS, HandWorker()).scan(PREFIX, END))


def test_loaded_records_bypass_the_log_and_survive_a_power_cut():
    receiver, pairs = Receiver(), pairs_of(range(500))
    assert receiver.finish(receiver.begin(pairs)) == []
    assert (receiver.engine.applied_lsn, receiver.engine.stats()["compactions"]) == (0, 0)
    assert receiver.stored() == receiver.restarted() == pairs


def test_load_whose_sync_marker_does_not_fit_is_declined(monkeypatch):
    receiver, pairs = Receiver(), pairs_of(range(50))
    create = receiver.disk.create

    def create_no_marker(path, **options):
        if path.startswith("synced-"):
            raise OSError(ENOSPC, "No space left on device")
        return create(path, **options)

    monkeypatch.setattr(receiver.disk, "create", create_no_marker)
    assert receiver.finish(receiver.begin(pairs)) == pairs
    assert receiver.stored() == receiver.restarted() == []


@pytest.mark.parametrize("level", [None, 0, 3])
def test_load_hides_no_newer_write(level):
    receiver = Receiver()
    receiver.write(pairs_of([3], b"newer"))
    if level is not None:
        receiver.engine.flush()
        receiver.work()
        catalog = receiver.engine._catalog
        catalog.install(VersionEdit(added=[AddedTable(level, 0, table.meta) for table in catalog.levels.tables()]))
    load = receiver.begin(pairs_of(range(8)))
    receiver.write(pairs_of([4, 5], b"newer"))
    receiver.engine.purge([PREFIX + b"0004"])
    assert receiver.finish(load) == pairs_of([3, 4, 5])
    assert receiver.stored() == sorted(pairs_of([0, 1, 2, 6, 7]) + pairs_of([3, 5], b"newer"))


@pytest.mark.parametrize("seed", range(25))
def test_load_and_its_leftovers_equal_ordinary_writes(seed):
    random, receiver, expected = Random(seed), Receiver(), {}
    engine = receiver.engine

    def disturb(step):
        pairs = pairs_of(random.sample(range(300), 20), b"written in %d" % step)
        match random.randrange(6):
            case 0 | 1:
                receiver.write(pairs)
                expected.update(pairs)
            case 2:
                engine.purge([key for key, _ in pairs])
                for key, _ in pairs:
                    expected.pop(key, None)
            case 3:
                start, end = sorted(key for key, _ in pairs[:2])
                engine.drop_range(start, end)
                for key in [key for key in expected if start <= key < end]:
                    del expected[key]
            case _:
                engine.flush()

    for step in range(12):
        disturb(step)
        first = random.randrange(250)
        pairs = pairs_of(range(first, first + 50), b"loaded in %d" % step)
        load = receiver.begin(pairs)
        disturb(step)
        if leftovers := receiver.finish(load):
            assert all(engine.get(key) == expected.get(key) for key, _ in leftovers)
            receiver.write(leftovers)
        expected.update(pairs)
        engine.commit()
        engine.check_invariants()
        assert receiver.stored() == sorted(expected.items())
    assert engine.stats()["loaded_bytes"]
    assert receiver.restarted() == sorted(expected.items())


def reject(keys, records):
    raise ValueError


@pytest.mark.parametrize(
    "cause", ["closed", "range deletion", "foreign key", "invalid record", "small", "other engine"]
)
def test_declined_batch_is_returned_and_leaves_no_table(cause):
    receiver = Receiver(engine=open_engine(MemoryDisk(), OPTIONS) if cause == "other engine" else None)
    pairs = pairs_of(range(1 if cause == "small" else 100), b"v") + [(END + b"k", b"v")] * (cause == "foreign key")
    load = receiver.begin(pairs, summarize=reject if cause == "invalid record" else None)
    receiver.is_open = cause != "closed"
    if cause == "range deletion":
        receiver.engine.drop_range(PREFIX, END)
    assert receiver.finish(load) == pairs
    assert receiver.stored() == [name for name in receiver.disk.list() if name.startswith("table-")] == []


def test_load_stays_out_of_the_disk_reserve():
    receiver, pairs = Receiver(), pairs_of(range(100))
    receiver.engine.reserve.update(free_bytes=1 << 20, stored_bytes=3 << 20)
    assert receiver.finish(receiver.begin(pairs)) == pairs


def test_backlog_of_loads_slows_writers_down():
    receiver = Receiver()
    for number in range(6):
        receiver.begin(pairs_of(range(100 * number, 100 * number + 50)))
    assert receiver.engine.rest_seconds > 0
    receiver.work()
    assert receiver.engine.rest_seconds == 0


def test_tables_are_never_used_without_the_log_record_that_precedes_them():
    receiver = Receiver()
    receiver.write(pairs_of([999]))
    lsn = receiver.engine.apply([END], [b"the snapshot begins"])
    load = receiver.begin(pairs_of(range(100)), after_lsn=lsn, needs_log=True)
    assert not load.is_loading
    receiver.engine.commit()
    load.poll()
    assert receiver.finish(load) == []
    (log,) = (file for name, file in receiver.disk.files.items() if name.startswith("log-0"))
    log.shorten(len(log.data.rstrip(b"\0")) - 5)
    with pytest.raises(CorruptionError, match="empty data directory"):
        receiver.restarted()


def test_data_far_beyond_the_budget_needs_less_index_memory_per_key():
    receiver, random, growth = Receiver(EngineOptions(memory_bytes=1 << 20)), Random(1), []
    batches = [
        [(PREFIX + b"%d/%05d" % (batch, number), random.randbytes(1000)) for number in range(4500)]
        for batch in range(2)
    ]
    for pairs in batches:
        before = receiver.engine.stats()["memory_bytes"]
        assert receiver.finish(receiver.begin(pairs)) == []
        growth.append(receiver.engine.stats()["memory_bytes"] - before)
    assert growth[1] < growth[0] / 3
    assert receiver.stored() == receiver.restarted() == batches[0] + batches[1]
    assert all(receiver.engine.get(key) == record for key, record in batches[1])
