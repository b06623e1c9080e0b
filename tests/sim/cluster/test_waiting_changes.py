"""The number of membership changes that wait for a majority is bounded."""

import pytest

from tests.sim.support.bench import Bench

pytestmark = pytest.mark.tier("nightly")


def test_a_node_without_a_majority_queues_a_bounded_number_of_changes():
    world = Bench(3)
    world.time.run(5.0)
    world.crash(1)
    world.crash(2)
    requests = [world.send(0, "admin.weigh", name="n1", weight=2.0, deadline_ms=10_000) for _ in range(260)]
    world.time.run(0.01)
    refused = [world.replies[each]["error"] for each in requests if each in world.replies]
    assert [(error["code"], error["definite"]) for error in refused] == [("overloaded", True)] * 4
    world.time.run(11.0)
    assert world.ask(0, "admin.weigh", name="n1", weight=2.0)["error"]["code"] in ("no_quorum", "timeout")
