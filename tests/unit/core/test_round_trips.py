"""A node lags only if it responds much later than its neighbours, or than it used to if it has none."""

import pytest

from kvbus.core.health.round_trips import RoundTrips

# The round trips in the order of their measurement. The first letter of a name is the data centre.
CASES = {
    "a hundred times slower": ([("a1", 0.2), ("a2", 0.002), ("a3", 0.002)], ["a1"]),
    "below the floor": ([("a1", 0.09), ("a2", 0.0001)], []),
    "the observer is slow": ([("a1", 0.002), ("a2", 0.002), ("a1", 0.4), ("a2", 0.3)], []),
    "slower than a remote neighbour": ([("b1", 0.08), ("b2", 0.24)], ["b2"]),
    "a remote data centre": ([("a1", 0.002), ("b1", 0.3), ("b2", 0.3), ("c1", 0.4)], []),
    "alone and slower than before": ([("a1", 0.002), ("b1", 0.08), ("a1", 0.2)], ["a1"]),
    "all are slower than before": ([("a1", 0.002), ("b1", 0.08), ("a1", 0.2), ("b1", 0.28)], []),
    "the only peer": ([("a1", 0.002), ("a1", 0.4)], []),
}


@pytest.mark.parametrize(("samples", "lagging"), CASES.values(), ids=CASES)
def test_lagging_nodes(samples, lagging):
    round_trips = RoundTrips(lambda node: node[0])
    for node, seconds in samples:
        round_trips.record(node, seconds)
    assert [node for node in dict(samples) if round_trips.lags(node)] == lagging
