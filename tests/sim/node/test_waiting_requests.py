"""The number of requests that can wait until a long deadline is bounded."""

from collections import Counter

import pytest

from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from tests.sim.support.bench import Bench

pytestmark = pytest.mark.tier("nightly")


def alone(**settings):
    """Return a cluster whose first node has just lost both of its peers."""
    world = Bench(3, **settings)
    world.time.run(5.0)
    world.crash(1)
    world.crash(2)
    return world


def outcomes(world, requests):
    return Counter(world.replies[each]["error"]["code"] if each in world.replies else "waits" for each in requests)


def test_cp_scans_count_against_the_limit_of_pending_operations():
    world = alone(plugin=mode_plugin("cp"), limits=Limits(pending_ops=10))
    requests = [world.send(0, "scan", deadline_ms=600_000) for _ in range(15)]
    world.time.run(0.01)
    assert outcomes(world, requests) == {"waits": 10, "overloaded": 5}
    assert world.nodes[0].pending() == 10
