"""Bursts and overloads in a healthy cluster whose CPUs are the limit."""

from collections import Counter
from functools import partial
from random import Random

import pytest

from kvbus import ClientError
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.core.keyspace import Keyspace
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.testing.recorder import Recorder
from kvbus.torture.checks.overload import DEADLINE_MS
from kvbus.torture.workloads.sessions import Measurements, SessionClient
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


def slow_world(mode, seed=1):
    world = World(3, seed=seed, keyspaces={"default": Keyspace(name="default", mode=mode)}, slow_cpus=True)
    world.settle()
    return world


def submit(shell, kind, key, deadline_ms):
    operation = Operation(kind, RequestParams("default", deadline_ms, ()), key, b"v" if kind == "put" else None)
    shell.submit(operation)
    return operation


def outcomes(operations):
    results = (each.outcome for each in operations)
    return Counter(
        each.code if isinstance(each, ClientError) else "pending" if each is None else "ok" for each in results
    )


@pytest.mark.parametrize(("mode", "kind"), [("cp", "incr"), ("cp", "get"), ("ap", "put")])
def test_excess_of_a_burst_fails_only_as_overloaded(monkeypatch, mode, kind):
    monkeypatch.setattr("kvbus.client.machine.state_machine.MAX_FRAMES_IN_FLIGHT", 256)
    world = slow_world(mode)
    shell = world.open_shell(routing="topology", packing=False)
    world.timeline.run(2)
    burst = [submit(shell, kind, b"%d" % number, 5000) for number in range(3000)]
    world.timeline.run(6)
    assert outcomes(burst).keys() == {"ok", "overloaded"}
    assert outcomes(burst)["ok"] > 550


@pytest.mark.parametrize("workers", [25, 50])
def test_refusals_of_a_throttled_pool_end_after_a_spike(workers):
    """The client's throttle lets the refused workers return slowly, which must not look like a further overload."""
    world, deadline_seconds = World(1, slow_cpus=True), DEADLINE_MS / 1000
    world.settle()
    client = partial(
        SessionClient, batch_keys=4, shell=world.open_shell("n1"), timeline=world.timeline, recorder=Recorder({})
    )
    pool, spike = (client(number=number, rng=Random(number), measurements=Measurements()) for number in (1, 2))
    # The client connects first, because it would otherwise merge the waiting batches into one request.
    world.timeline.run(1)
    pool.saturate(60, workers * 4, partial(pool.puts, 4))
    spike.offer(3, 600, partial(spike.puts, 4))
    world.timeline.run(3 + 2 * deadline_seconds)
    during, pool.measurements = pool.measurements, Measurements()
    world.timeline.run(2 * deadline_seconds)
    assert "failed" in {each.outcome for each in during.samples}
    assert {each.outcome for each in pool.measurements.samples} == {"ok"}


ROUND_TRIP_SECONDS = 0.1


def distant_replicas():
    world = settled_world(3, keyspaces={"default": Keyspace(name="default", mode="cp", placement="one")})
    world.rule([(a, b) for a in world.names for b in world.names if a != b], BadLine(delay=ROUND_TRIP_SECONDS / 2))
    shell = world.open_shell(routing="topology")
    world.timeline.run(5)
    return world, shell


def submit_hot_write(shell, number, kind="put"):
    """Submit a write that cannot share a request with its neighbours."""
    if kind == "put":
        return submit(shell, "put", b"hot", 5000 + number % 2)
    puts = ((b"%d" % number, b"v"), (b"hot", b"v"), (b"total", b"v"))
    operation = Operation("txn", RequestParams("default", 5000, (("put", puts),)), puts[0][0], None)
    shell.submit(operation)
    return operation


@pytest.mark.parametrize("kind", ["put", "txn"])
def test_overloaded_key_keeps_its_goodput_and_refuses_the_excess(kind):
    (world, shell), writes = distant_replicas(), []
    for number in range(1200):
        writes.append(submit_hot_write(shell, number, kind))
        world.timeline.run(ROUND_TRIP_SECONDS / 2)
    world.timeline.run(6)
    # The key can complete half of these writes.
    later = outcomes(writes[400:])
    assert later["ok"] > 0.4 * later.total(), later
    assert later["ok"] + later["overloaded"] > 0.97 * later.total(), later
    assert not shell.machine.busy


def test_queue_of_a_key_may_use_nearly_all_of_its_deadline():
    world, shell = distant_replicas()
    writes = [submit_hot_write(shell, number) for number in range(44)]
    world.timeline.run(6)
    assert outcomes(writes) == {"ok": 44}
