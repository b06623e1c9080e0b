"""A power failure between the two log records of a CP delete leaves an empty record, which may reach a table."""

from kvbus.core.keyspace import Keyspace
from kvbus.testing.convergence import digests_converged
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.restarts import restart
from tests.sim.support.worlds import settled_world

KEYSPACE = Keyspace(name="default", mode="cp")
TORN_KEY = KEYSPACE.engine_head(0) + b"torn"


def started(nodes):
    world = settled_world(nodes, seed=1, partitions=1, keyspaces={"default": KEYSPACE})
    world.client().put(b"kept", b"1")
    return world


def tear(world, name):
    engine = world.processes[name].engine
    world.timeline.run(1)
    engine.apply([TORN_KEY], [b""])
    engine.flush()
    world.timeline.run(1)
    assert engine.stats()["tables"]
    return engine


def leader(world):
    return world.name_of(world.processes["n1"].node.modes["cp"].leaders()[0])


def test_a_leader_starts_with_an_empty_record_in_a_table_and_removes_it():
    world = started(1)
    tear(world, "n1")
    restart(world, "n1", run_seconds=10)
    assert world.processes["n1"].engine.get(TORN_KEY) is None
    assert [entry.key for entry in world.client().scan()] == [b"kept"]


def test_a_scan_skips_an_empty_record_and_removes_it():
    world = started(1)
    engine = tear(world, "n1")
    assert world.client().get(b"torn").value is None
    assert [entry.key for entry in world.client().scan()] == [b"kept"]
    assert engine.get(TORN_KEY) is None


def test_a_follower_with_an_empty_record_counts_as_identical():
    world = started(3)
    follower = next(name for name in world.names if name != leader(world))
    assert tear(world, follower).get(TORN_KEY) == b""
    assert world.client(follower).get(b"torn").value is None
    assert digests_converged(world.digests("default")).ok


def test_a_snapshot_omits_empty_records_which_would_crash_an_older_node(monkeypatch):
    limit_logs(monkeypatch, 1000)
    world = started(3)
    follower = next(name for name in world.names if name != leader(world))
    source = leader(world)
    tear(world, source)
    world.kill(follower)
    world.client(source).put(b"large", bytes(2000))
    world.timeline.run(1)
    world.start(follower)
    world.timeline.run(20)
    assert world.client(follower).get(b"large", stale=True).value == bytes(2000)
    assert world.processes[source].engine.get(TORN_KEY) == b""
    assert world.processes[follower].engine.get(TORN_KEY) is None
