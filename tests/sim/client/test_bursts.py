"""Bursts and overloads in a healthy cluster whose CPUs are the limit."""

from collections import Counter

import pytest

from kvbus import ClientError
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World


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
