"""Records that begin with their times of death and of writing, and complete passes of a time index over them."""

from struct import Struct

from kvbus.core.keyspace import Keyspace
from kvbus.ports.engine import RecordTimes
from kvbus.store.time_index import TimeIndex

SPACE = Keyspace(name="timed")
HEADS = [SPACE.engine_head(partition) for partition in range(2)]
_TIMES = Struct("<dd")


def record(death_ms, write_ms=0):
    return _TIMES.pack(death_ms, write_ms) + bytes(100)


def deaths(records):
    return [_TIMES.unpack_from(each)[0] for each in records]


def writes(records):
    return [_TIMES.unpack_from(each)[1] for each in records]


def open_index(engine):
    index = TimeIndex(engine, RecordTimes(deaths, writes))
    index.open(SPACE.space)
    return index


def store(engine, index, records):
    engine.apply(list(records), list(records.values()))
    index.record_writes(list(records), list(records.values()))


def dead_keys(index, start, until_ms):
    keys = []
    while start is not None:
        pairs, start = index.read_dead(start, until_ms)
        keys += [key for key, _ in pairs]
    return keys


def written_keys(index, start, end, since_ms):
    keys = []
    while start is not None:
        pairs, start = index.read_written(start, end, since_ms)
        keys += [key for key, _ in pairs]
    return keys
