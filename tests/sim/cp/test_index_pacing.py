"""The backfill of an index runs in short slices, and each replica reports their time to its pacer."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.pacing import SLICE_SECONDS, WorkKind
from kvbus.sim.metered_process import LINE_SECONDS, MeteredProcess
from kvbus_modes.cp.indexes.records import Index
from tests.sim.support.indexes import add_index, tickets
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")

RECORDS = 1024
RECORD_SECONDS = 20e-6
"""The CPU time in which a real node indexes one record."""


@pytest.fixture
def backfill(monkeypatch):
    """Build an index in one Raft group. Return the nodes, and the number of records indexed in each step."""
    keyspaces = {"default": Keyspace(name="default", mode="cp")}
    world = settled_world(3, partitions=1, keyspaces=keyspaces, process_class=MeteredProcess, run_seconds=5)
    steps, add_changes = [0], Index.add_changes

    def counted(*arguments):
        steps[-1] += 1
        return add_changes(*arguments)

    def count_lines(function):
        steps.append(0)
        return function(), round(steps[-1] * RECORD_SECONDS / LINE_SECONDS)

    client = world.client()
    client.put_many(tickets(RECORDS))
    monkeypatch.setattr(Index, "add_changes", counted)
    for process in world.processes.values():
        process.line_counter = count_lines
    add_index(client)
    world.timeline.run(5)
    assert sum(steps) == 3 * RECORDS
    return [process.node for process in world.processes.values()], steps


def test_step_of_a_backfill_takes_about_one_slice(backfill):
    _, steps = backfill
    assert max(steps) * RECORD_SECONDS < 3 * SLICE_SECONDS


def test_followers_also_count_a_backfill_as_background_work(backfill):
    nodes, _ = backfill
    seconds = [node.pacer.cpu_seconds[WorkKind.EXPIRY] for node in nodes]
    assert seconds == [pytest.approx(RECORDS * RECORD_SECONDS, rel=0.2)] * 3
