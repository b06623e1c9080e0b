"""Short range reads in both directions, on every engine and on an engine that has only ``scan``."""

import tracemalloc
from itertools import islice
from random import Random
from types import SimpleNamespace

import pytest

pytest.importorskip("rocksdict")

from kvbus.runtime.disk.os_disk import OsFolder
from kvbus.sim.disk import MemoryDisk
from kvbus.store.engine_ranges import iterate, iterate_chunks, iterate_with_tombstones
from kvbus_storage import open_engine, open_lsm
from kvbus_storage.options import EngineOptions
from kvbus_storage.rocks.opening import open_rocks
from tests.conformance.small_engine import SMALL
from tests.workers import HandWorker

pytestmark = pytest.mark.tier("data")

HEAD = b"\0\0\0\1\0\1"
ENGINES = ["memory", "lsm", "rocks"]


def opened(name, options, folder, worker):
    if name == "lsm":
        return open_lsm(MemoryDisk(), options, worker)
    return open_rocks(OsFolder(folder), options) if name == "rocks" else open_engine(MemoryDisk(), options)


@pytest.mark.parametrize("name", ENGINES)
def test_ranges_match_a_sorted_model(name, tmp_path):
    rng, worker, model = Random(1), HandWorker(), {}
    engine = opened(name, SMALL, tmp_path, worker)
    keys = [HEAD[:5] + bytes([partition]) + b"%d" % number for partition in range(2) for number in range(900)]
    for step in range(120):
        chosen = rng.sample(keys, rng.choice([1, 2, 40, 300]))
        low, high = sorted(rng.sample(keys, 2))
        if step % 40 == 39:
            engine.drop_range(low, high)
            model = {key: record for key, record in model.items() if not low <= key < high}
        elif rng.random() < 0.3:
            engine.purge(chosen)
            model = {key: model[key] for key in model.keys() - set(chosen)}
        else:
            engine.apply(chosen, [b"%d" % step] * len(chosen))
            model |= dict.fromkeys(chosen, b"%d" % step)
        low, high = (b"", b"\xff") if step % 10 == 0 else sorted(rng.sample(keys, 2))
        expected = sorted(pair for pair in model.items() if low <= pair[0] < high)
        for reader in (engine, SimpleNamespace(scan=engine.scan)):
            assert list(iterate(reader, low, high)) == expected
            assert list(iterate(reader, low, high, reverse=True)) == expected[::-1]
            assert list(iterate(reader, high, low, reverse=True)) == []
            for direction in (1, -1):
                chunks = [*iterate_chunks(reader, low, high, reverse=direction < 0)]
                assert [pair for chunk in chunks for pair in zip(*chunk, strict=True)] == expected[::direction]
                assert all(keys for keys, _ in chunks)
                chunks = iterate_with_tombstones(reader, low, high, reverse=direction < 0)
                pairs = [pair for chunk in chunks for pair in zip(*chunk, strict=True)]
                assert [pair for pair in pairs if pair[1]] == expected[::direction]
        if step % 3:
            engine.commit()
        if step % 15 == 14:
            engine.flush()
            while step % 2 and (worker.work() or engine.compact_due()):
                pass
    engine.close()


@pytest.mark.parametrize("name", ENGINES)
@pytest.mark.parametrize("reverse", [False, True])
def test_reading_ten_keys_does_not_list_the_range(name, reverse, tmp_path):
    engine = opened(name, EngineOptions(), tmp_path, HandWorker())
    keys = [HEAD + b"%06d" % number for number in range(30_000)]
    engine.apply(keys, keys)
    engine.commit()
    next(iterate(engine, HEAD, HEAD + b"\xff"))
    engine.purge([keys.pop(), keys.pop(0)])
    engine.commit()
    tracemalloc.start()
    found = [key for key, _ in islice(iterate(engine, HEAD, HEAD + b"\xff", reverse=reverse), 10)]
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert found == keys[:: -1 if reverse else 1][:10]
    assert peak_bytes < len(keys)
    engine.close()
