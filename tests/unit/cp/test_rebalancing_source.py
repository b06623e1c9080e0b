"""The source node scans the data of a moved replica only once while removing it."""

from collections.abc import Iterator

import pytest

from kvbus.consensus.log import GroupLog
from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects
from kvbus.core.topology import Member, Topology
from kvbus.core.types import NodeIndex
from kvbus.sim.disk import MemoryDisk
from kvbus_modes.cp.rebalancing.source import TransferSource
from kvbus_storage import EngineOptions, open_engine
from tests.unit.cp.stores import group_store, new_snapshots

GROUP = 4


def test_leftover_data_are_removed_incrementally_without_rescanning(monkeypatch: pytest.MonkeyPatch) -> None:
    topology = Topology.first(
        members=[Member(name="n1", client="n1", peer="n1", gossip="n1")], partitions=8, replicas=1
    )
    engine = open_engine(MemoryDisk(), EngineOptions(memory_bytes=1 << 20))
    keyspace = Keyspace(name="default", mode="cp", n=1, r=1, w=1)
    keys = [keyspace.engine_head(GROUP) + b"%05d" % number for number in range(5000)]
    engine.apply(keys, [b"record"] * len(keys))
    engine.commit()
    starts: list[bytes] = []
    scan = engine.iterate

    def counted(_: object, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        starts.append(start)
        return scan(start, end)

    monkeypatch.setattr(type(engine), "iterate", counted)
    store = group_store(engine, [keyspace], topology)
    snapshots = new_snapshots(engine, {}, store, topology)
    source = TransferSource(
        NodeIndex(0),
        topology,
        engine,
        {},
        store,
        snapshots,
        lambda number, place: GroupLog(engine.raft_log, number, 1, place),
    )
    source.pending_removals[GROUP] = None
    turns = 0
    while source.pending_removals:
        source.remove_next(Effects())
        store.continue_removals(float(turns), Effects())
        engine.commit()
        turns += 1
    assert turns > 3
    assert starts == sorted(set(starts))
    assert not store.has_records(GROUP)
    assert GROUP in source.known_empty
