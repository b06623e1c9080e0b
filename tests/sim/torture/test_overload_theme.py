"""Complete runs of the overload theme, and the slow CPU on which they rely."""

from dataclasses import replace

import pytest

from kvbus.sim.world import World
from kvbus.torture.overload_scenario import draw_overload_plan
from kvbus.torture.run import run_plan

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_cluster_serves_a_spike_and_recovers(mode):
    result = run_plan(replace(draw_overload_plan(1, mode=mode, nodes=3, seconds=5.0), keys=8))
    assert [f"{verdict.checker}: {verdict.reason}" for verdict in result.failed()] == []
    assert sum(each.error == "overloaded" for each in result.history.operations) > 500


def test_time_of_a_request_grows_with_its_keys():
    world = World(1, slow_cpus=True)
    client = world.client()
    client.put("first", "v")

    def seconds(count):
        start = world.timeline.now
        client.put_many({f"{count}/{number}": "v" for number in range(count)})
        return world.timeline.now - start

    assert 7 < seconds(100) / seconds(10) < 11
