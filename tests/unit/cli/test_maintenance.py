"""Flush and compact requests: the work that a node starts, its reply, and how the command detects completion."""

from typing import Any, cast

import pytest

from kvbus.cli.storage.maintenance import JobProgress, _as_map, _state_text, is_compacted, is_flushed
from kvbus.core.request import Call, ClientOrigin, NodeRequest
from kvbus.core.tick import Effects, Tick
from kvbus.node.machine import Node
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import open_lsm
from tests.unit.node.bare_node import node
from tests.unit.storage.lsm_workload import Clock
from tests.unit.storage.storage_directory import SMALL, put
from tests.workers import NO_WORKER, HandWorker


def asked(machine: Node, op: str) -> dict[str, int]:
    """Send the request and return the stats in the reply."""
    tick, out = Tick(1.0, 1000), Effects()
    tick.node_requests = [NodeRequest(Call(ClientOrigin(b"c", False), 1, op, op, 1, False), {"op": op})]
    machine.step(tick, out)
    (call,) = out.replies
    assert call.error is None
    return cast("dict[str, int]", cast("Any", call.fields)["stats"])


def test_flush_starts_at_once_and_returns_the_earlier_stats() -> None:
    worker = HandWorker()
    engine = open_lsm(MemoryDisk(), SMALL, worker)
    machine = node(engine=engine)
    put(engine, 0, 10)
    before = asked(machine, "admin.flush")
    assert (before["engine_frozen_memtables"], before["engine_tables"]) == (0, 0)
    assert before["engine_memtable_bytes"] > 0
    assert {name.partition("_")[0] for name in before} == {"engine"}
    assert not is_flushed(before, asked(machine, "stats"))
    worker.drain()
    now = asked(machine, "stats")
    assert is_flushed(before, now)
    assert now["engine_tables"] == 1


def test_flush_completes_despite_later_frozen_memtables() -> None:
    worker = HandWorker()
    engine = open_lsm(MemoryDisk(), SMALL, worker)
    machine = node(engine=engine)
    put(engine, 0, 10)
    before = asked(machine, "admin.flush")
    put(engine, 10, 10)
    engine.flush()
    assert asked(machine, "stats")["engine_frozen_memtables"] == 2
    assert not is_flushed(before, asked(machine, "stats"))
    worker.work()
    now = asked(machine, "stats")
    assert now["engine_frozen_memtables"] == 1
    assert is_flushed(before, now)


def test_compaction_completes_when_no_work_remains() -> None:
    worker = HandWorker()
    engine = open_lsm(MemoryDisk(), SMALL, worker, clock=Clock())
    machine = node(engine=engine)
    for _ in range(2):
        engine.compact()
        worker.drain()
        put(engine, 0, 40)
        engine.flush()
        worker.drain()
    before = asked(machine, "admin.compact")
    assert before["engine_level0_depth"] == 1
    now = asked(machine, "stats")
    assert not is_compacted(before, now)
    for _ in range(20):
        worker.drain()
        engine.compact_due()
    now = asked(machine, "stats")
    assert is_compacted(before, now)
    assert now["engine_level0_depth"] == 0


@pytest.mark.parametrize("op", ["admin.flush", "admin.compact"])
def test_an_engine_without_tables_is_done_at_once(op: str) -> None:
    engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)
    machine = node(engine=engine)
    before = asked(machine, op)
    now = asked(machine, "stats")
    assert is_flushed(before, now)
    assert is_compacted(before, now)


def test_unfinished_job_is_shown_as_still_running_and_keeps_its_json_state() -> None:
    job = JobProgress("n1", {}, {}, "goes on", 2.0)
    assert _state_text(job) == "still running after 2.0 s"
    assert _as_map(job)["state"] == "goes on"
