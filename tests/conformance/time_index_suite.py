"""The conformance tests of the time index, which must give the same results with and without an engine's support."""

from math import inf
from random import Random

import pytest

from kvbus.core.keyspace import AFTER_KEYS, after_partition
from tests.conformance.engine_bench import EngineBench
from tests.timed_records import HEADS, dead_keys, open_index, record, store, written_keys


class TimeIndexSuite(EngineBench):
    """The tests of :class:`~kvbus.store.time_index.TimeIndex` on the engine under test."""

    def test_dead_record_is_found_until_it_is_purged_or_overwritten(self) -> None:
        engine, head = self.open(), HEADS[0]
        index = open_index(engine)
        a, b, c = head + b"a", head + b"b", head + b"c"
        others = dict.fromkeys([head + AFTER_KEYS + b"internal", HEADS[1]], record(1))
        store(engine, index, {a: record(20), b: record(10), c: record(30), **others})
        self.move_to_disk(engine)
        assert (dead_keys(index, head, 9), index.earliest_death_ms(head)) == ([], 10)
        assert dead_keys(index, head, 20) == dead_keys(index, head, 20) == [a, b]
        engine.purge([a])
        store(engine, index, {b: record(inf)})
        assert (dead_keys(index, head, 20), index.earliest_death_ms(head)) == ([], 30)
        store(engine, index, {a: record(5)})
        assert (index.earliest_death_ms(head), dead_keys(index, head, 20)) == (5, [a])
        engine.close()

    def test_recent_writes_are_the_current_records_of_the_range(self) -> None:
        engine, head = self.open(), HEADS[0]
        index = open_index(engine)
        keys = [head + b"%d" % number for number in range(6)]
        store(engine, index, dict.fromkeys(keys, record(inf, 50)))
        self.move_to_disk(engine)
        store(engine, index, {keys[2]: record(inf, 49), keys[3]: record(inf, 50)})
        engine.purge([keys[4]])
        assert written_keys(index, keys[1], keys[5], 50) == [keys[1], keys[3]]
        engine.close()

    def test_time_index_agrees_with_a_scan_through_flushes_and_crashes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("kvbus.store.time_index._READ_RECORDS", 60)
        random, engine = Random(1), self.open()
        index = open_index(engine)
        keys = [head + b"%d" % number for head in HEADS for number in range(200)]
        for now in range(15):
            deaths = [inf, *range(now, now + 9)]
            store(engine, index, {key: record(random.choice(deaths), now) for key in random.sample(keys, 80)})
            engine.purge(dead_keys(index, random.choice(HEADS), now)[1:])
            engine.commit()
            if now % 3 == 0:
                engine.flush()
                self.settle(engine)
            if now % 11 == 10:
                engine.drop_range(HEADS[0] + b"5", after_partition(HEADS[0]))
            if now % 13 == 12:
                self.abandon(engine)
                engine = self.open()
                index = open_index(engine)
            for head in HEADS:
                index.check_against_scan(head)
        engine.close()
