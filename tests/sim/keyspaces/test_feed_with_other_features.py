"""A change feed meets each other feature. Every row gets a cluster whose keyspace ``default`` has a history."""

from random import Random

import pytest

from kvbus import BadRequest, ConfigError, Conflict, ReadOnly, Unauthorized, UnknownKeyspace, Unsupported
from kvbus.backup.capacity import Capacity
from kvbus.cli.status.keyspace_sizes import history_size
from kvbus.cluster import change_requests
from kvbus.config.data_centres import Sites
from kvbus.config.keyspace_plan import plan_keyspaces
from kvbus.config.loader import load_config
from kvbus.config.schema import KeyspaceSection
from kvbus.core.authorization import Grant
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.capabilities import BUILT_IN
from kvbus.sim.disk import MemoryDisk
from kvbus.transfer.dump_info import with_dump_info
from kvbus.transfer.records import Record, Version
from tests.sim.support import switches
from tests.sim.support.feeds import HISTORY_MS, Consumer, cluster_with_history, history_keys, set_history
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.rebalancing import corrupt
from tests.sim.support.restarts import restart
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.surveys import survey_of
from tests.sim.support.switches import switch

ROWS = []
VALUES = {b"{%d}" % number: Random(number).randbytes(1000) for number in range(100)}


def row(nodes=1):
    return lambda function: ROWS.append(pytest.param(function, nodes, id=function.__name__))


def read_on(cluster, name, cursor_fields):
    """Return the changes that one node has after the fields of an earlier reply."""
    reply = ask(cluster.world, name, "watch", placement="tags", wait_ms=0, **cursor_fields)
    assert reply["ok"], reply
    return dict(zip(reply["keys"], reply["values"], strict=True))


def present(cluster):
    reply = ask(cluster.world, "n1", "watch", placement="tags", wait_ms=0, after=[])
    return {"after": reply["after"], "origin": reply["origin"]}


@row()
def repeated_puts(cluster, client, consumer, monkeypatch):
    values = [b"1", b"1", b"", b"2"]
    with client.pipeline() as pipeline:
        for value in values:
            pipeline.put("key", value)
    assert ask(cluster.world, "n1", "mput", keys=[b"key"] * len(values), values=values)["ok"]
    assert consumer.read() == [(b"key", value) for value in values * 2]


@row()
def concurrent_increments(cluster, client, consumer, monkeypatch):
    with client.pipeline() as pipeline:
        for _ in range(50):
            pipeline.incr("hits")
    numbers = [int(value) for _, value in consumer.read()]
    assert (numbers[-1], numbers) == (50, sorted({*numbers}))
    assert len(numbers) < 50


@row()
def transactions(cluster, client, consumer, monkeypatch):
    client.put("{a}/gone", "1")
    for number in range(150):
        client.txn(put=dict.fromkeys(("{a}/x", "{a}/y"), bytes([number]) * 5000), delete=["{a}/gone"], id=f"{number}")
    batches = consumer.batches()
    assert len(batches) == 2, "the changes exceed one page"
    for batch in batches:
        x, y = ([(each.value, each.rev) for each in batch if each.key == key] for key in (b"{a}/x", b"{a}/y"))
        assert x == y
    assert sum(map(len, batches)) == 2 + 2 * 150


@row(nodes=3)
def deleting_a_missing_key(cluster, client, consumer, monkeypatch):
    start = present(cluster)
    # A power cut can leave an empty record on one replica.
    node = cluster.world.processes["n2"].node
    head = node.keyspaces["default"].engine_head(cluster.world.partition_of("default", b"missing"))
    node.engine.apply([head + b"missing"], [b""])
    with pytest.raises(Conflict):
        client.cas("missing", "1", rev=7)
    client.delete("missing")
    client.put("key", "1")
    client.delete("key")
    client.delete("key")
    assert consumer.read() == [(b"key", b"1"), (b"key", None)]
    assert [read_on(cluster, name, start) for name in cluster.names] == [{b"key": None}] * 3


@row()
def failed_conditions_replayed_ids_and_touch(cluster, client, consumer, monkeypatch):
    for _ in range(2):
        client.txn(put={"{a}/key": "1"}, id="once")
        client.incr("{a}/hits", id="once")
    with pytest.raises(Conflict):
        client.cas("{a}/key", "2", rev=0)
    client.touch("{a}/key", ttl_ms=600_000)
    assert consumer.read() == [(b"{a}/key", b"1"), (b"{a}/hits", b"1")]


@row()
def expiry(cluster, client, consumer, monkeypatch):
    client.put("{a}/renewed", "1", ttl_ms=1000)
    client.put("{a}/renewed", "2")
    client.put("{a}/expired", "1", ttl_ms=1000)
    assert consumer.read(seconds=5)[1:] == [(b"{a}/renewed", b"2"), (b"{a}/expired", b"1"), (b"{a}/expired", None)]


@row(nodes=3)
def snapshots_rebuilds_and_moves(cluster, client, consumer, monkeypatch):
    start = present(cluster)
    client.put_many(VALUES)
    cluster.sleep(1)
    for group in (
        each for name in cluster.names for each in cluster.world.processes[name].node.modes["cp"].groups.values()
    ):
        group.log.abandon_lagging_members()
    restart(cluster.world, "n2", MemoryDisk())
    cluster.wait_converged()
    assert read_on(cluster, "n2", start) == VALUES
    added = cluster.add()
    cluster.leave("n1")
    assert read_on(cluster, added, start) == VALUES
    assert sorted(consumer.read()) == sorted(VALUES.items())


@row(nodes=Sites.read("east=1,west=1,north=witness"))
def witnesses(cluster, client, consumer, monkeypatch):
    client.put("key", "1")
    assert consumer.read() == [(b"key", b"1")]
    assert [bool(history_keys(cluster.world, name)) for name in cluster.names] == [True, True, False]


@row(nodes=3)
def corruption(cluster, client, consumer, monkeypatch):
    set_history(cluster, 10 * HISTORY_MS)
    start = present(cluster)
    for _ in range(5):
        client.put_many(VALUES)
    cluster.sleep(1)
    corrupt(cluster.world, "n1", share=0.7)
    replies = [ask(cluster.world, "n1", "watch", placement="tags", wait_ms=0, **start) for _ in range(2)]
    assert "corrupt" in [refusal(reply)[0] for reply in replies if not reply["ok"]]
    assert sorted(consumer.read()) == sorted([*VALUES.items()] * 5)
    # The block holds records of several groups, and each read finds the corruption in one of them.
    for _ in range(cluster.world.topology.partitions):
        if ask(cluster.world, "n1", "watch", placement="tags", wait_ms=0, **start)["ok"]:
            break
        cluster.sleep(5)
    assert read_on(cluster, "n1", start) == VALUES


@row()
def full_disks(cluster, client, consumer, monkeypatch):
    def overwrite_until_full():
        for number in range(1000):
            client.put("key", Random(number).randbytes(10_000))
            cluster.sleep(0.02)

    cluster.world.processes["n1"].disk.size_bytes = 3_000_000
    cluster.sleep(2)
    with pytest.raises(ReadOnly, match="lower any history_ms"):
        overwrite_until_full()
    assert history_size(survey_of(cluster.world), "default")["history_bytes"] > 500_000
    cluster.sleep(HISTORY_MS / 1000 + 20)
    assert history_size(survey_of(cluster.world), "default") == {"history_bytes": 0, "history_age_s": 0}
    client.put("key", "fits")
    assert consumer.loss() == "too_old"


@row()
def backups_and_dumps(cluster, client, consumer, monkeypatch):
    client.put("key", "1")
    client.put("key", "2")
    default_space = cluster.world.keyspace("default").engine_head(0)[:4]
    saved = SavedKeyspace(cluster.world)
    saved.client.before["put"] = lambda: cluster.sleep(2)
    saved.restore("copy")
    cluster.sleep(2)
    # The history starts after the restored keys, so it holds at most the deletion of the restore's marker.
    keys = [key for key in history_keys(cluster.world, "n1") if key[:4] != default_space and len(key) > 7]
    assert all(MARKER_KEY in record for record in cluster.world.processes["n1"].engine.multi_get(keys))
    assert len(keys) <= 1
    keyspaces = client.hello()["keyspaces"]
    assert keyspaces["copy"]["history_ms"] == HISTORY_MS
    assert [entry.key for entry in client.scan(keyspace="copy")] == [b"key"]
    [[record]] = with_dump_info([[Record(b"key", (Version(b"2", None),))]], keyspaces)
    assert "history_ms" in repr(record.info)
    assert consumer.read() == [(b"key", b"1"), (b"key", b"2")]


@row()
def restore_needs_room_for_the_history(cluster, client, consumer, monkeypatch):
    client.put_many(VALUES)
    saved, sizes = SavedKeyspace(cluster.world), []
    monkeypatch.setattr(Capacity, "check_disks", lambda self: sizes.append(self.size_bytes))
    saved.restore("copy")
    saved.restore()
    assert sizes[1] == sizes[0] != {True: 0, False: 0}


def roll_back_all_disks(cluster, client, consumer, monkeypatch):
    cluster.sleep(3)
    for name in cluster.names:
        cluster.snapshot(name)
    for _ in range(10):
        client.put("{a}/lost", "1")
    assert len(consumer.read()) == 10
    for name in cluster.names:
        cluster.kill(name)
    cluster.world.skip_directory_wait()
    for name in cluster.names:
        cluster.roll_back(name)
    cluster.sleep(15)
    assert consumer.loss() == "replaced"


row(nodes=1)(roll_back_all_disks)
row(nodes=3)(roll_back_all_disks)


@row(nodes=3)
def diverged_node(cluster, client, consumer, monkeypatch):
    def refused():
        return refusal(ask(world, "n2", "watch", placement="tags", wait_ms=0, **start))[0]

    world, start = cluster.world, present(cluster)
    cluster.sleep(3)
    image = world.take_image("n1")
    world.kill("n3")
    cluster.sleep(4)
    for _ in range(20):
        cluster.client("n1").put("{a}/lost", "1")
    cluster.sleep(1)
    world.kill("n1")
    cluster.sleep(70)
    assert refused() == "no_quorum", "the node cannot know whether it has diverged"
    world.kill("n2")
    world.roll_back("n1", image)
    world.start("n3")
    cluster.sleep(8)
    cluster.client("n3").put("{a}/first", "1")
    world.start("n2")
    cluster.sleep(10)
    assert world.processes["n2"].node.links.is_diverged
    assert refused() == "shutting_down"


@row()
def partial_restore(cluster, client, consumer, monkeypatch):
    client.put("restored", "1")
    saved = SavedKeyspace(cluster.world)
    client.put("restored", "2")
    assert consumer.read() == [(b"restored", b"1"), (b"restored", b"2")]
    saved.restore(prefix=b"rest")
    assert consumer.read() == [(b"restored", b"1")], "the feed omits the restore's marker"
    assert saved.warnings == []


@row()
def restore_from_another_cluster(cluster, client, consumer, monkeypatch):
    saved = SavedKeyspace(switches.cluster("cp", 1, placement="tags"))
    saved.use(cluster.world)
    saved.restore(confirm_deletions=lambda deletions: saved.warnings.append("asked"))
    assert saved.warnings == ["the restore raises the revisions of default, which ends its change feeds", "asked"]
    assert consumer.loss() == "replaced"


@row(nodes=3)
def adoption(cluster, client, consumer, monkeypatch):
    for name in cluster.names:
        cluster.kill(name)
    cluster.world.skip_directory_wait()
    for name in cluster.names:
        cluster.world.adopt(name, "monday")
        cluster.start(name)
    cluster.sleep(15)
    assert consumer.loss() == "replaced"


@row(nodes=3)
def lost_data(cluster, client, consumer, monkeypatch):
    client.put_many(VALUES)
    cluster.sleep(3)
    for name in ("n2", "n3"):
        cluster.kill(name)
    cluster.world.skip_directory_wait()
    for name in ("n2", "n3"):
        cluster.world.roll_back(name, MemoryDisk())
    cluster.sleep(10)
    assert ask(cluster.world, "n1", "admin.accept_loss", epoch=cluster.world.topology.epoch)["ok"]
    cluster.sleep(10)
    assert consumer.loss() == "replaced"
    afresh = Consumer(cluster)
    cluster.client().put("key", "1")
    assert afresh.read() == [(b"key", b"1")]


@row()
def dropping_a_keyspace(cluster, client, consumer, monkeypatch):
    client.admin("keyspace", {"name": "other", "mode": "cp"})
    client.put("key", "1")
    running = client.changes()
    client.admin("drop_keyspace", {"name": "default"})
    with pytest.raises(UnknownKeyspace):
        list(running)
    cluster.sleep(10)
    assert history_keys(cluster.world, "n1") == []
    client.admin("keyspace", {"name": "default", "mode": "cp", "placement": "tags", "history_ms": HISTORY_MS})
    assert consumer.loss() == "replaced"


@row()
def switching_modes(cluster, client, consumer, monkeypatch):
    client.put_many(VALUES)
    with pytest.raises(BadRequest, match="kvbus keyspace set default --history-ms 0"):
        switch(cluster.world)
    with monkeypatch.context() as patch:
        # The switch overtakes the removal of the history.
        patch.setattr("kvbus_modes.cp.raft.history_retention.HistoryRetention.is_due", lambda self, now: False)
        set_history(cluster, 0)
        switch(cluster.world)
        cluster.sleep(10)
        assert history_keys(cluster.world, "n1")
    cluster.sleep(5)
    assert history_keys(cluster.world, "n1") == []
    section = KeyspaceSection(mode="cp", placement="tags", history_ms=HISTORY_MS)
    with pytest.raises(ConfigError, match="in separate runs"):
        plan_keyspaces({"default": section}, client.hello()["keyspaces"], BUILT_IN)


def refused_in_a_file(folder, keyspace, cluster=""):
    file = folder / "node.toml"
    file.write_text(
        f'[node]\nname = "n1"\ndata_dir = "d"\n[cluster]\njoin = ["tcp://127.0.0.1:1"]\n{cluster}\n'
        f"[keyspaces.k]\n{keyspace}\n"
    )
    with pytest.raises(ConfigError, match="history_ms") as raised:
        load_config(file, {})
    return str(raised.value)


@row()
def unsupported_keyspaces(cluster, client, consumer, monkeypatch):
    for settings, message in (({"mode": "ap"}, "only a CP keyspace"), ({"mode": "cp", "typed": True}, "typed")):
        with pytest.raises(Unsupported, match=message):
            client.admin("keyspace", {"name": "other", "history_ms": HISTORY_MS, **settings})
    monkeypatch.setattr(change_requests, "ALL_PARTITIONS", cluster.world.topology.partitions)
    with pytest.raises(Unsupported, match="65,536 partitions"):
        client.admin("keyspace", {"name": "other", "mode": "cp", "history_ms": HISTORY_MS})


@row()
def quotas(cluster, client, consumer, monkeypatch):
    client.admin("keyspace", {"name": "limited", "mode": "cp", "quota_bytes": 10**9})
    for fields in ({"name": "default", "quota_bytes": 10**9}, {"name": "limited", "history_ms": HISTORY_MS}):
        with pytest.raises(Unsupported, match="both a history and a quota"):
            client.admin("keyspace", fields)


@row()
def permissions(cluster, client, consumer, monkeypatch):
    request = {"ks": "default", **present(cluster)}
    Grant("reader", "read", ["default"]).check("watch", request)
    with pytest.raises(Unauthorized):
        Grant("stranger", "read", ["other"]).check("watch", request)
    client.put("secret", "1")
    client.delete("secret")
    assert consumer.read() == [(b"secret", b"1"), (b"secret", None)]


@pytest.mark.parametrize(("feature", "nodes"), ROWS)
def test_feed_beside_another_feature(feature, nodes, monkeypatch):
    with cluster_with_history(nodes) as cluster:
        feature(cluster, cluster.client(), Consumer(cluster), monkeypatch)


@pytest.mark.parametrize(
    ("keyspace", "cluster", "message"),
    [
        ("history_ms = 60000", "", "only a CP keyspace"),
        ('mode = "cp"\ntyped = true\nhistory_ms = 60000', "", "a typed keyspace"),
        ('mode = "cp"\nquota_bytes = "1GB"\nhistory_ms = 60000', "", "both a history and a quota"),
        ('mode = "cp"\nhistory_ms = 60000', "partitions = 65536", "65,536 partitions"),
        ('mode = "cp"\nhistory_ms = 59999', "", "60000 or more"),
    ],
)
def test_file_refuses_the_same_settings(keyspace, cluster, message, tmp_path):
    assert message in refused_in_a_file(tmp_path, keyspace, cluster)
