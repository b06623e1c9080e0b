"""An index meets each other feature. Every row gets a cluster whose keyspace ``default`` has the index ``BY_RANK``."""

from random import Random

import pytest

from kvbus import BadRequest, ConfigError, IndexNotReady, ReadOnly, Unauthorized, Unsupported
from kvbus.config.data_centres import Sites
from kvbus.config.keyspace_plan import plan_keyspaces
from kvbus.config.loader import load_config
from kvbus.config.schema import KeyspaceSection
from kvbus.core.authorization import Grant
from kvbus.core.capabilities import BUILT_IN
from kvbus.core.indexes.definition import Definition, Field, definition_of
from kvbus.core.indexes.setting import MANY_INDEXES, find_index_conflict
from kvbus.core.topology.features import FEATURES
from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk
from kvbus.testing.convergence import digests_converged
from kvbus_modes.cp.indexes import builder
from kvbus_modes.cp.indexes.maintenance import STEPS_PER_BATCH, Indexes
from kvbus_modes.cp.indexes.records import ENTRY
from tests.sim.support.feeds import HISTORY_MS, Consumer, set_history
from tests.sim.support.indexes import (
    BY_RANK,
    BY_STATUS,
    add_index,
    build_index,
    cp_cluster,
    drop_index,
    index_keys,
    is_ready,
    pages,
    rows,
    ticket,
    tickets,
    wait_for_index,
)
from tests.sim.support.node_requests import ask, concurrently, refusal
from tests.sim.support.old_members import run_old_version
from tests.sim.support.rebalancing import corrupt
from tests.sim.support.restarts import restart
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.switches import switch

ROWS = []
TICKETS = tickets(100)
SIZE_KEY_BYTES = 17
"""Only the keys of entries are longer than that of an index's size."""
PADDED = {key: ticket(rank, body=Random(rank).randbytes(500).hex()) for rank, key in enumerate(TICKETS)}


def row(nodes=1):
    return lambda function: ROWS.append(pytest.param(function, nodes, id=function.__name__))


def entry_count(cluster, name):
    return sum(len(key) > SIZE_KEY_BYTES for key in index_keys(cluster.world, name))


def assert_all_replicas_have(cluster, records):
    """Check the rows that each member returns from its own replicas, and that the replicas are equal."""
    cluster.sleep(3)
    for name in cluster.world.members():
        assert rows(cluster.client(name), stale=True) == rows(cluster.client(name)) == [*records.items()]
    assert digests_converged(cluster.world.digests("default")).ok is not False


def listed(client, keyspace="default"):
    return client.hello()["keyspaces"][keyspace].get("indexes", [])


def stat(cluster, name, suffix, definition=BY_RANK):
    return ask(cluster.world, name, "stats")["stats"].get(f"keyspace_default_index_{definition.id}_{suffix}")


def record_backfills(monkeypatch):
    """Return a list that receives the number of entries that each batch of a backfill adds to ``BY_STATUS``."""

    def recording(self, group_id, index, start, records, entries):
        count, size_bytes = len(entries), original(self, group_id, index, start, records, entries)
        sizes.append((len(entries) - count) * (index.definition.id == BY_STATUS.id))
        return size_bytes

    sizes, original = [], Indexes._follow_backfill
    monkeypatch.setattr(Indexes, "_follow_backfill", recording)
    return sizes


@row(nodes=3)
def transactions_and_repeated_writes(cluster, client, monkeypatch):
    client.put_many({"t/{a}/1": ticket(1), "t/{a}/2": ticket(2), "t/{a}/3": ticket(3)})
    client.txn(put={"t/{a}/1": ticket(9), "t/{a}/3": ticket(3.0)}, delete=["t/{a}/2"], id="once")
    assert ask(cluster.world, "n1", "mput", keys=[b"t/{a}/4"] * 3, values=[*map(ticket, (7, 8, 5))])["ok"]
    client.incr("t/{a}/counter")
    expected = {b"t/{a}/counter": b"1", b"t/{a}/3": ticket(3.0), b"t/{a}/4": ticket(5), b"t/{a}/1": ticket(9)}
    assert_all_replicas_have(cluster, expected)
    assert entry_count(cluster, "n2") == len(expected)


@row(nodes=3)
def ttls_and_touch(cluster, client, monkeypatch):
    # Without the background removal, only the queries can notice an expiry.
    monkeypatch.setattr("kvbus_modes.cp.raft.expiry.ExpiryCollector.poll", lambda *arguments: (0, []))
    client.put("t/{a}/shortened", ticket(1))
    client.put_many({"t/{a}/expired": ticket(2), "t/{a}/renewed": ticket(3)}, ttl_ms=5000)
    client.touch("t/{a}/shortened", ttl_ms=5000)
    client.touch("t/{a}/renewed", ttl_ms=60_000)
    reply = ask(cluster.world, "n2", "scan", prefix=b"t/{", index={"id": BY_RANK.id}, with_values=True, with_ttl=True)
    assert [ttl_ms for (ttl_ms,) in reply["ttls_ms"]] == pytest.approx([4000, 4000, 59_000], abs=500)
    cluster.sleep(5)
    assert [page.counted for page in pages(cluster.client("n2"), count=True, stale=True)] == [1]
    assert entry_count(cluster, "n2") == 3
    assert [page.counted for page in pages(cluster.client("n2"), count=True, end="2")] == [0]
    assert rows(cluster.client("n2")) == [(b"t/{a}/renewed", ticket(3))]
    cluster.sleep(1)
    assert [entry_count(cluster, name) for name in cluster.names] == [1] * 3, "an omitted record cannot return"


@row()
def history(cluster, client, monkeypatch):
    set_history(cluster, HISTORY_MS)
    consumer = Consumer(cluster)
    client.put_many(TICKETS)
    build_index(cluster, BY_STATUS)
    assert sorted(consumer.read()) == sorted(TICKETS.items())
    set_history(cluster, 0)
    assert_all_replicas_have(cluster, TICKETS)


@row(nodes=3)
def snapshots_rebuilds_and_moves(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    cluster.sleep(1)
    for name in cluster.names:
        for group in cluster.world.processes[name].node.modes["cp"].groups.values():
            group.log.abandon_lagging_members()
    restart(cluster.world, "n2", MemoryDisk())
    cluster.wait_converged()
    assert entry_count(cluster, "n2") == len(TICKETS)
    added = cluster.add()
    cluster.leave("n1")
    assert entry_count(cluster, added) == len(TICKETS)
    assert_all_replicas_have(cluster, TICKETS)


@row(nodes=3)
def backfill_of_a_returning_follower_and_of_a_new_owner(cluster, client, monkeypatch):
    monkeypatch.setattr(builder, "_STEP_KEYS", 2)
    client.put_many(records := tickets(60, tags=1))
    cluster.kill("n3")
    build_index(cluster, BY_STATUS)
    sizes = record_backfills(monkeypatch)
    cluster.start("n3")
    cluster.sleep(10)
    assert (sum(sizes), max(sizes)) == (len(records), 2 * STEPS_PER_BATCH)
    cluster.add()
    cluster.leave("n1")
    assert max(sizes) == 2 * STEPS_PER_BATCH
    assert_all_replicas_have(cluster, records)


@row(nodes=3)
def writes_during_a_backfill(cluster, client, monkeypatch):
    monkeypatch.setattr(builder, "_STEP_KEYS", 3)
    rng, keys = Random(1), [*tickets(40, tags=1)]
    client.put_many(dict.fromkeys(keys, ticket(0)))
    add_index(client, BY_STATUS)
    while not is_ready(client, BY_STATUS):
        client.put_many({key: ticket(rng.randrange(1000)) for key in rng.sample(keys, 4)})
        client.delete(rng.choice(keys))
    cluster.sleep(1)
    for name in cluster.names:
        assert rows(cluster.client(name), BY_STATUS, stale=True) == rows(client)
        assert entry_count(cluster, name) == 2 * len([*client.scan()])


@row(nodes=Sites.read("east=1,west=1,north=witness"))
def witnesses(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    cluster.sleep(1)
    assert [entry_count(cluster, name) for name in cluster.names] == [100, 100, 0]
    assert rows(cluster.client("n3")) == [*TICKETS.items()]
    assert stat(cluster, "n3", "built_percent") is None


@row(nodes=3)
def dropping_an_index(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    build_index(cluster, BY_STATUS)
    with monkeypatch.context() as patch:
        patch.setattr(Indexes, "remove_garbage", lambda self, out: False)
        drop_index(client)
        cluster.sleep(2)
        client.delete_many([*TICKETS][50:])
        build_index(cluster)
        assert_all_replicas_have(cluster, dict([*TICKETS.items()][:50]))
        restart(cluster.world, "n2")
        assert entry_count(cluster, "n2") == 200
    cluster.sleep(2)
    assert [entry_count(cluster, name) for name in cluster.names] == [100] * 3
    for definition in (BY_RANK, BY_STATUS, BY_STATUS):
        drop_index(client, definition)
    cluster.sleep(2)
    assert [index_keys(cluster.world, name) for name in cluster.names] == [[]] * 3


@row(nodes=3)
def concurrent_changes_of_the_setting(cluster, client, monkeypatch):
    others = [Definition("t/", [Field.plain(f"text:field{number}")]).text for number in range(64)]
    changes = [{"op": "admin.keyspace", "name": "default", "add_index": text} for text in others[:3]]
    assert all(reply["ok"] for reply in concurrently(cluster.world, *zip(cluster.names, changes, strict=True)))
    for text in [*others[2:63], '{"fields": ["number:rank"], "prefix": "t/{"}']:
        client.admin("keyspace", {"name": "default", "add_index": text, "value_bytes": 5000})
    with pytest.raises(BadRequest, match="may have 64 indexes"):
        add_index(client, definition_of(others[63]))
    restart(cluster.world, "n1")
    assert sorted(listed(cluster.client("n1"))) == sorted([BY_RANK.text, *others[:63]])
    for change in (add_index, drop_index):
        with pytest.raises(BadRequest, match="there is no keyspace 'typo'"):
            change(client, keyspace="typo")


@row()
def backups_and_restores(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    saved = SavedKeyspace(cluster.world)
    for name, settings in {"empty": {}, "used": {}, "limited": {"quota_bytes": 10**9}}.items():
        client.admin("keyspace", {"name": name, "mode": "cp", "placement": "tags", **settings})
    client.put("t/{0}/own", ticket(-1), keyspace="used")
    add_index(client, BY_STATUS, "used")
    client.put_many(dict.fromkeys([*TICKETS][:10], ticket(-5)))
    for name in ("new", "empty", "used", "limited", "default"):
        saved.restore(name)
    for name in ("new", "empty", "default"):
        wait_for_index(cluster, keyspace=name)
        assert rows(client, keyspace=name) == [*TICKETS.items()]
    assert [listed(client, name) for name in ("used", "limited")] == [[BY_STATUS.text], []]
    assert len(rows(client, BY_STATUS, keyspace="used")) == len(TICKETS) + 1
    assert [each for each in saved.warnings if "indexes" in each] == [
        "keyspace limited does not get the indexes in the backup: "
        + find_index_conflict("cp", is_typed=False, quota_bytes=1, partitions=1)
    ]
    page = client.index_page(BY_RANK.id, "t/{", limit=1, keyspace="new")
    assert client.cas(page.keys[0], ticket(0), rev=page.revs[0], keyspace="new"), "the revision includes rev_base"


@row()
def restore_of_a_quota(cluster, client, monkeypatch):
    with cp_cluster(quota_bytes=10**9) as other:
        other.client().put_many(TICKETS)
        saved = SavedKeyspace(other.world)
    saved.use(cluster.world)
    saved.restore()
    assert "quota_bytes" not in client.hello()["keyspaces"]["default"]
    assert rows(client) == [*TICKETS.items()]


@row(nodes=3)
def adoption(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    for name in cluster.names:
        cluster.kill(name)
    cluster.world.skip_directory_wait()
    for name in cluster.names:
        cluster.world.adopt(name, "monday")
        cluster.start(name)
    cluster.sleep(12)
    assert_all_replicas_have(cluster, TICKETS)


@row(nodes=3)
def lost_data(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    cluster.sleep(3)
    for name in ("n2", "n3"):
        cluster.kill(name)
    cluster.world.skip_directory_wait()
    for name in ("n2", "n3"):
        cluster.world.roll_back(name, MemoryDisk())
    cluster.sleep(10)
    assert refusal(ask(cluster.world, "n1", "scan", prefix=b"t/{", index={"id": BY_RANK.id}))[0] == "no_quorum"
    assert ask(cluster.world, "n1", "admin.accept_loss", epoch=cluster.world.topology.epoch)["ok"]
    cluster.sleep(10)
    assert_all_replicas_have(cluster, TICKETS)


@row()
def dropping_a_keyspace(cluster, client, monkeypatch):
    client.admin("keyspace", {"name": "other", "mode": "cp"})
    client.put_many(TICKETS)
    client.admin("drop_keyspace", {"name": "default"})
    cluster.sleep(10)
    assert index_keys(cluster.world, "n1") == []
    client.admin("keyspace", {"name": "default", "mode": "cp"})
    with pytest.raises(IndexNotReady, match="has no index"):
        rows(client)


@row(nodes=3)
def corruption(cluster, client, monkeypatch):
    client.put_many(PADDED)
    cluster.sleep(1)
    corrupt(cluster.world, "n1")
    cluster.sleep(5)
    assert rows(cluster.client("n1")) == [*PADDED.items()]
    client.put_many(TICKETS)
    cluster.sleep(20)
    assert_all_replicas_have(cluster, TICKETS)


@row()
def corruption_of_an_only_replica(cluster, client, monkeypatch):
    client.put_many(PADDED)
    corrupt(cluster.world, "n1")
    cluster.sleep(5)
    assert refusal(ask(cluster.world, "n1", "scan", prefix=b"t/{", index={"id": BY_RANK.id}))[0] == "corrupt"
    client.put_many(TICKETS)
    assert [reply.values for reply in client.get_many(TICKETS)] == [[value] for value in TICKETS.values()]
    cluster.sleep(5)
    assert not is_ready(client), "the backfill cannot pass the corrupt block"


@pytest.mark.parametrize("is_marker", [False, True])
def test_only_replica_builds_its_index_again_after_a_passing_read_error(is_marker, monkeypatch):
    def failing(engine, keys):
        if any(key.endswith(b"\xff\xff") if is_marker else b"t/{" in key for key in keys):
            raise CorruptionError("unreadable", "table", 0)
        return multi_get(engine, keys)

    with cp_cluster() as cluster:
        client, changed = cluster.client(), dict(zip(reversed(TICKETS), TICKETS.values(), strict=True))
        client.put_many(TICKETS)
        build_index(cluster)
        node = cluster.world.processes["n1"].node
        multi_get = type(node.engine).multi_get
        with monkeypatch.context() as patch:
            patch.setattr(type(node.engine), "multi_get", failing)
            node.modes["cp"]._replicas.indexes.forget()
            client.put_many(changed)
        wait_for_index(cluster)
        assert_all_replicas_have(cluster, changed)
        assert entry_count(cluster, "n1") == len(changed)


@row()
def full_disks(cluster, client, monkeypatch):
    def fill():
        for number in range(0, 100_000, 50):
            names = [Random(each).randbytes(100).hex() for each in range(number, number + 50)]
            client.put_many({f"t/{{{number}}}/{name}": ticket(number) for name in names})
            cluster.sleep(0.05)

    cluster.world.processes["n1"].disk.size_bytes = 3_000_000
    cluster.sleep(2)
    with pytest.raises(ReadOnly):
        fill()
    cluster.sleep(2)
    stored = len([*client.scan()])
    add_index(client, BY_STATUS)
    cluster.sleep(10)
    assert not is_ready(client, BY_STATUS), "the backfill pauses"
    assert sum(page.counted for page in pages(client, count=True)) == stored
    for definition in (BY_RANK, BY_STATUS):
        drop_index(client, definition)
    cluster.sleep(20)
    assert index_keys(cluster.world, "n1") == []
    client.put("key", "fits")


@row(nodes=3)
def follower_without_room_for_entries(cluster, client, monkeypatch):
    replicas = cluster.world.processes["n2"].node.modes["cp"]._replicas
    key = next(key for key in TICKETS if replicas.leaders()[cluster.world.partition_of("default", key)] != 1)
    reserve, apply = replicas.full_disks.reserve, replicas.apply

    def apply_without_room(group, now):
        with monkeypatch.context() as patch:
            patch.setattr(reserve, "is_low", True)
            patch.setattr(reserve, "admit", lambda size_bytes, kind: not size_bytes)
            return apply(group, now)

    monkeypatch.setattr(replicas, "apply", apply_without_room)
    client.put(key, ticket(1))
    cluster.sleep(2)
    assert cluster.client("n2").get(key, stale=True).values == []
    assert rows(cluster.client("n2")) == [(key, ticket(1))]
    drop_index(client)
    cluster.sleep(2)
    assert cluster.client("n2").get(key, stale=True).values == [ticket(1)]


@row()
def quotas(cluster, client, monkeypatch):
    client.admin("keyspace", {"name": "limited", "mode": "cp", "quota_bytes": 10**9})
    for fields in ({"name": "default", "quota_bytes": 10**9}, {"name": "limited", "add_index": BY_RANK.text}):
        with pytest.raises(Unsupported, match="both indexes and a quota"):
            client.admin("keyspace", fields)


@row()
def switching_modes(cluster, client, monkeypatch):
    def add_during_the_switch(command):
        other.ask({"op": "admin.keyspace", "name": "default", "add_index": BY_RANK.text}, replies.append, patience=5)

    client.put_many(TICKETS)
    other, replies = cluster.world.open_plain_client("n1"), []
    with pytest.raises(BadRequest, match="kvbus index drop"):
        switch(cluster.world)
    drop_index(client)
    switch(cluster.world, {"freeze": add_during_the_switch})
    cluster.sleep(10)
    assert "is being switched" in refusal(replies[0])[1]
    assert index_keys(cluster.world, "n1") == []


@row()
def unsupported_keyspaces(cluster, client, monkeypatch):
    for name, settings in {"ap": {"mode": "ap"}, "typed": {"mode": "cp", "typed": True}}.items():
        client.admin("keyspace", {"name": name, **settings})
        for call in (add_index, rows):
            with pytest.raises(Unsupported, match="only a CP keyspace that is not typed"):
                call(client, keyspace=name)
    monkeypatch.setattr("kvbus.core.indexes.setting.ALL_PARTITIONS", cluster.world.topology.partitions)
    with pytest.raises(Unsupported, match="partitions cannot have indexes"):
        add_index(client, BY_STATUS)


@row()
def applying_a_file(cluster, client, monkeypatch):
    def plan(**settings):
        section = KeyspaceSection(**{"mode": "cp", "placement": "tags", **settings})
        return plan_keyspaces({"default": section}, client.hello()["keyspaces"], BUILT_IN)

    assert plan() == []
    (step,) = plan(value_bytes=5000)
    client.admin("keyspace", {"name": "default", **step.settings})
    assert listed(client) == [BY_RANK.text]
    for settings in ({"mode": "ap"}, {"quota_bytes": 10**9}):
        with pytest.raises(ConfigError, match="the keyspace has indexes"):
            plan(**settings)


@row()
def roles(cluster, client, monkeypatch):
    query, change = {"ks": "default", "index": {"id": BY_RANK.id}}, {"name": "default", "add_index": BY_RANK.text}
    Grant("reader", "read", ["default"]).check("scan", query)
    Grant("operator", "admin", None).check("admin.keyspace", change)
    with pytest.raises(Unauthorized):
        Grant("stranger", "read", ["other"]).check("scan", query)
    with pytest.raises(Unauthorized):
        Grant("writer", "write", None).check("admin.keyspace", change)


@row(nodes=3)
def digests(cluster, client, monkeypatch):
    client.put_many(TICKETS)
    assert_all_replicas_have(cluster, TICKETS)
    cluster.world.processes["n2"].engine.purge([max(index_keys(cluster.world, "n2"), key=len)])
    assert digests_converged(cluster.world.digests("default")).ok is False


@row()
def size_and_progress(cluster, client, monkeypatch):
    client.put_many(tickets(1000, tags=1))
    with monkeypatch.context() as patch:
        patch.setattr(builder, "_STEP_KEYS", 1)
        add_index(client, BY_STATUS)
        patch.setattr(builder, "_KEYS_PER_SLICE", 0.01)
        cluster.sleep(2)
        assert 0 < stat(cluster, "n1", "built_percent", BY_STATUS) < 100
    wait_for_index(cluster, BY_STATUS)
    assert stat(cluster, "n1", "built_percent", BY_STATUS) == stat(cluster, "n1", "built_percent") == 100
    client.put_many(tickets(500, tags=1, status="rewritten with a longer status"), ttl_ms=600_000)
    client.delete_many(tickets(200, tags=1))
    restart(cluster.world, "n1")
    sizes = [len(key) + ENTRY.size for key in index_keys(cluster.world, "n1") if len(key) > SIZE_KEY_BYTES]
    kib = [stat(cluster, "n1", "kib", definition) for definition in (BY_RANK, BY_STATUS)]
    assert (len(sizes), sum(kib)) == (2 * 800, pytest.approx(sum(sizes) / 1024 - 1, abs=1))


@pytest.mark.parametrize(("feature", "nodes"), ROWS)
def test_index_beside_another_feature(feature, nodes, monkeypatch):
    with cp_cluster(nodes) as cluster:
        build_index(cluster)
        feature(cluster, cluster.client(), monkeypatch)


def test_file_cannot_define_indexes(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('[node]\nname = "n1"\ndata_dir = "d"\n[keyspaces.k]\nmode = "cp"\nindexes = []\n')
    with pytest.raises(ConfigError, match="indexes"):
        load_config(file, {})


def test_more_than_16_indexes_need_all_members_upgraded_and_old_versions_cannot_return(monkeypatch):
    old = run_old_version(monkeypatch, "n3", features=tuple(each for each in FEATURES if each != MANY_INDEXES))
    with cp_cluster(3) as cluster:
        client = cluster.client("n1")
        for number in range(16):
            add_index(client, Definition(f"{number}/", BY_RANK.fields))
        mails = client.queue("mail/", str)
        with pytest.raises(Unsupported, match="many_indexes; upgrade kvbus on n3"):
            add_index(client)
        with pytest.raises(Unsupported, match=r"may have 16 indexes; .* upgrade all members"):
            mails.put("welcome")
        assert len(listed(cluster.client("n3"))) == 16
        old.clear()
        restart(cluster.world, "n3")
        cluster.sleep(5)
        mails.put("welcome")
        assert mails.claim(wait_ms=5000).value == "welcome"
        old.add("n3")
        restart(cluster.world, "n3")
        assert not cluster.world.processes["n1"].node.links.reachable() >> 2 & 1


def test_first_index_needs_only_a_majority():
    with cp_cluster(3) as cluster:
        cluster.kill("n3")
        cluster.sleep(5)
        build_index(cluster)
        assert "indexes" in cluster.world.processes["n1"].node.topology.state.features
