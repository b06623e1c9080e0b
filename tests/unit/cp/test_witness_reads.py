"""A witness has a Raft log but no records, so it never serves a read from its own data."""

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world


def test_get_through_a_witness_finds_the_value():
    sites, keyspace = Sites.of({"east": 1, "west": 1, "north": "witness"}), Keyspace(name="default", mode="cp", n=2)
    world = settled_world(3, sites=sites, keyspaces={"default": keyspace}, partitions=1, run_seconds=2.0)
    world.client("n1").put(b"key", b"value")
    world.timeline.run(1.0)
    assert world.client("n3").get(b"key").values == [b"value"]
