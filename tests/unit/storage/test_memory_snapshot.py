"""A snapshot of the memory engine shares the memtable, but no later change shows in it."""

from random import Random

import pytest

from kvbus_storage.memory_snapshot import MemorySnapshot
from kvbus_storage.memtable import Memtable


@pytest.mark.parametrize("seed", range(5))
def test_writes_deletions_and_rollbacks_during_a_scan_do_not_show(seed):
    rng, table = Random(seed), Memtable()
    keys = [b"prefix%04d" % number for number in range(1500)]
    expected = dict.fromkeys(sorted(rng.sample(keys, 1000)), b"old")
    table.put(list(expected), [b"older"] * len(expected))
    undo = table.put(list(expected), list(expected.values()))
    snapshot = MemorySnapshot(1, table)
    if seed % 2:
        undo()
    found = []
    for pair in snapshot.scan(b"", b"q"):
        found.append(pair)
        table.put([rng.choice(keys)], [b"new"])
        table.delete([rng.choice(keys)])
    assert found == list(expected.items())
    assert [snapshot.get(key) for key in keys] == [expected.get(key) for key in keys]
    snapshot.close()
    assert not table.before_change
