"""A CP replica with corrupt table bytes is rebuilt from an intact leader, and is never discarded without one."""

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk, PowerCut
from kvbus.testing.convergence import digests_converged
from kvbus_storage.lsm.engine import LsmEngine
from kvbus_storage.tools.verification import verify
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.worlds import settled_world

KEYSPACE = Keyspace(name="default", mode="cp")
KEYS = [b"key-%03d" % number for number in range(600)]
VALUE = b"%019d" % 1
TIMEOUT_SECONDS = 120


def flushed(nodes=3, raft_groups=1):
    world = settled_world(nodes, seed=1, partitions=2, raft_groups=raft_groups, keyspaces={"default": KEYSPACE})
    with world.client().pipeline() as batch:
        for key in KEYS:
            batch.put(key, VALUE)
    world.timeline.run(10)
    return world


def corrupt(world, shares):
    """Restart all nodes, with one byte flipped at the given share of each table's length."""
    for name in world.names:
        world.kill(name)
    for name, share in shares.items():
        for path, file in world.processes[name].disk.files.items():
            if path.startswith("table-"):
                file.data[int(len(file.data) * share)] ^= 0xFF
    for name in world.names:
        world.start(name)
    assert all(-1 in world.digests("default")[name] for name in shares)
    world.timeline.run(3)


def readable(world, name):
    found = []
    for key in KEYS:
        try:
            found += filter(None, world.processes[name].engine.multi_get([head + key for head in heads()]))
        except CorruptionError:
            continue
    return len(found)


def heads():
    return [KEYSPACE.engine_head(partition) for partition in range(2)]


def wait_until_repaired(world):
    end = world.timeline.now + TIMEOUT_SECONDS
    while True:
        digests = world.digests("default")
        is_ready = all(process.node.is_ready() for process in world.processes.values())
        if is_ready and not any(-1 in each for each in digests.values()) and digests_converged(digests).ok:
            return
        assert world.timeline.now < end, digests
        world.timeline.run(1)


def get_all(client):
    with client.pipeline(raise_on_error=False) as batch:
        return [batch.get(key) for key in KEYS]


@pytest.mark.parametrize("needs_snapshot", [False, True])
@pytest.mark.parametrize("share", [0.2, 0.999])
@pytest.mark.parametrize("names", [["n1"], ["n3"], ["n1", "n2"], ["n2", "n3"]])
def test_replicas_whose_reads_find_corruption_are_rebuilt(monkeypatch, names, share, needs_snapshot):
    if needs_snapshot:
        limit_logs(monkeypatch, 1000)
    world = flushed()
    corrupt(world, dict.fromkeys(names, share))
    for name in names:
        get_all(world.client(name))
    wait_until_repaired(world)
    assert [readable(world, name) for name in world.names] == [len(KEYS)] * 3


def test_a_follower_that_cannot_apply_a_cas_is_rebuilt():
    world = flushed()
    revisions = [ticket.result().rev for ticket in get_all(world.client())]
    corrupt(world, {"n3": 0.2})
    with world.client("n1").pipeline() as batch:
        for key, revision in zip(KEYS, revisions, strict=True):
            batch.cas(key, b"new", rev=revision)
    wait_until_repaired(world)
    assert {world.client("n3").get(key, stale=True).value for key in KEYS} == {b"new"}


def test_a_leader_with_a_corrupt_counter_lets_another_replica_increment_it():
    world = flushed()
    leader = world.name_of(world.processes["n1"].node.modes["cp"].leaders()[0])
    corrupt(world, {leader: 0.999})
    assert world.client("n2").incr(KEYS[0]) == 2


@pytest.mark.parametrize("nodes", [1, 3])
def test_no_replica_is_discarded_while_all_are_corrupt(nodes):
    world = flushed(nodes)
    corrupt(world, dict(zip(world.names, (0.1, 0.3, 0.5), strict=False)))
    before = [readable(world, name) for name in world.names]
    assert all(before)
    for name in world.names:
        get_all(world.client(name))
    world.timeline.run(TIMEOUT_SECONDS)
    assert [readable(world, name) for name in world.names] == before
    assert all(process.node.is_ready() for process in world.processes.values())


def test_a_corrupt_replica_keeps_its_vote_while_another_member_is_down():
    world = flushed()
    corrupt(world, {"n3": 0.2})
    world.kill("n2")
    get_all(world.client("n3"))
    for _ in range(20):
        world.timeline.run(1)
        assert world.processes["n3"].node.modes["cp"].status()["learners"] == 0
    world.start("n2")
    wait_until_repaired(world)


@pytest.mark.parametrize("dropped", [0, 1])
@pytest.mark.parametrize("failure", ["kill", "full disk"])
def test_a_rebuild_that_is_interrupted_while_it_drops_the_old_data_starts_again(monkeypatch, failure, dropped):
    world = flushed()
    corrupt(world, {"n3": 0.999})
    process, drop_range, calls = world.processes["n3"], LsmEngine.drop_range, []

    def interrupted(engine, start, end):
        calls.append(start)
        if len(calls) == dropped + 1 and failure == "kill":
            engine.commit()
            raise PowerCut
        if len(calls) == dropped + 1:
            process.disk.capacity_bytes = 0
        return drop_range(engine, start, end)

    monkeypatch.setattr(LsmEngine, "drop_range", interrupted)
    try:
        get_all(world.client("n3"))
        world.timeline.run(15)
    except PowerCut:
        world.kill("n3")
        world.start("n3")
    assert len(calls) > dropped
    process.disk.capacity_bytes = None
    wait_until_repaired(world)
    assert readable(world, "n3") == len(KEYS)


def test_corrupt_leader_reports_that_the_intact_replica_is_too_far_behind(monkeypatch):
    limit_logs(monkeypatch, 1000)
    sites = Sites.read("east=2,north=witness")
    world = settled_world(3, seed=1, partitions=2, raft_groups=1, keyspaces={"default": KEYSPACE}, sites=sites)
    world.client().put(b"early", VALUE)
    world.timeline.run(1)
    world.kill("n1")
    client = world.client("n2")
    for key in KEYS[:200]:
        client.put(key, VALUE)
    world.timeline.run(10)
    corrupt(world, {"n2": 0.1})
    world.timeline.run(15)
    assert world.processes["n2"].node.stats()["cp_unrepairable_groups"] == 1
    assert "kvbus check" in world.processes["n1"].node.unready_reasons()["catching_up"]

    # The manual's remedy loses the writes that n1 has missed.
    for name in ("n2", "n3"):
        world.kill(name)
        world.processes[name].disk = MemoryDisk()
    world.skip_directory_wait()
    for name in ("n2", "n3"):
        world.start(name)
    world.timeline.run(8)
    world.change_members("admin.accept_loss", {})
    wait_until_repaired(world)
    client = world.client("n1")
    client.put(b"late", VALUE)
    assert [reply.value for reply in client.get_many([b"early", KEYS[199], b"late"])] == [VALUE, None, VALUE]


def test_rebuild_removes_a_corrupt_table_that_another_group_shares():
    world = flushed(raft_groups=2)
    corrupt(world, {"n3": 0.05})
    for key in KEYS:
        world.client("n3").get(key, stale=True)
    wait_until_repaired(world)
    world.timeline.run(3)
    assert readable(world, "n3") == len(KEYS)
    world.kill("n3")
    assert [report.name for report in verify(world.processes["n3"].disk) if report.damage] == []
