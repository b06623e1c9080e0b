"""Bursts and overloads in a healthy cluster whose CPUs are the limit."""

from collections import Counter
from functools import partial
from random import Random

import pytest

from kvbus import ClientError
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from kvbus.testing.recorder import Recorder
from kvbus.torture.checks.overload import DEADLINE_MS
from kvbus.torture.workloads.sessions import Measurements, SessionClient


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
