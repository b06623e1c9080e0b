"""A put with ``if_absent`` creates a key, and never replaces another write."""

import pytest

from kvbus.errors import Conflict, Unsupported
from tests.sim.support.switches import cluster

KEYS = (b"present", b"deleted")
pytestmark = pytest.mark.parametrize("settings", [{"conflicts": "newest"}, {"typed": True}], ids=["newest", "typed"])


def test_put_creates_only_a_key_without_a_value(settings):
    world = cluster("ap", 5, values={"present": "new", "deleted": "old"}, **settings)
    client = world.client()
    client.delete("deleted")
    client.put("expired", "old", ttl_ms=1)
    world.timeline.run(1)
    # Two of the five nodes forward the put.
    for name in world.names:
        with pytest.raises(Conflict, match="exists already"):
            world.client(name).put_yielding("present", "created")
    for name, key in zip(world.names, ("deleted", "expired", "unknown"), strict=False):
        world.client(name).put_yielding(key, "created", ttl_ms=60_000)
        reply = client.get(key, cl="all", with_ttl=True)
        assert (reply.values, reply.ttl_ms) == ([b"created"], pytest.approx(60_000, abs=1000))
    assert client.get("present").value == b"new"
    with pytest.raises(Unsupported):
        cluster("cp", 1, values={}).client().put_yielding("key", "created")


@pytest.mark.parametrize(("key", "pause_seconds"), [("unknown", 5), ("deleted", 200)])
def test_put_loses_against_an_earlier_put_that_it_could_not_see(settings, key, pause_seconds):
    world = cluster("ap", values={"deleted": "old"}, **settings)
    world.client().delete("deleted", cl="all")
    world.partition("n1,n2|n3")
    world.timeline.run(5)
    world.client("n3").put(key, "new")
    world.timeline.run(pause_seconds)
    world.client("n1").put_yielding(key, "old")
    assert world.client("n1").get(key).value == b"old"
    world.heal()
    world.timeline.run(10)
    assert world.client("n1").get(key, cl="all").values == [b"new"]


def test_coordinator_that_has_missed_a_write_asks_its_quorum(settings):
    world = cluster("ap", values=dict.fromkeys(KEYS, "old"), **settings)
    engine, client = world.processes["n3"].engine, world.client()
    client.delete("present", cl="all")
    before = {key: record for key, record in engine.scan(b"", b"\xff" * 40) if key.endswith(KEYS)}
    client.put("present", "new", cl="all")
    client.delete("deleted", cl="all")
    engine.apply([*before], [*before.values()])
    with pytest.raises(Conflict):
        world.client("n3").put_yielding("present", "old")
    world.client("n3").put_yielding("deleted", "created")
    assert [reply.values for reply in world.client().get_many(KEYS, cl="all")] == [[b"new"], [b"created"]]
