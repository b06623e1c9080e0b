"""The commands of one connection keep their order within a tag, although they share requests."""

import asyncio

import pytest

from kvbus.errors import RequestTimeout, Unauthorized
from kvbus.gateway.redis.requests import store
from tests.sim.support.redis_gateway import SimulatedGateway, packed, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, QUEUED, Fails


@pytest.fixture
def cluster():
    return simulated_cluster()


@pytest.fixture
def gateway(cluster):
    with simulated_gateway(cluster, deadline_ms=700) as running:
        yield running


def always(gateway, call, before):
    """Await ``before`` with the options of each such call."""
    send = getattr(gateway.client, call)

    async def patched(*arguments, **options):
        await before(options)
        return await send(*arguments, **options)

    setattr(gateway.client, call, patched)


@pytest.mark.parametrize(("keyspace", "call"), [("one", "txn"), ("tags", "txn"), ("newest", "put_many")])
def test_a_slow_write_delays_only_its_connection_on_its_tag(gateway, keyspace, call):
    async def hold_first(options):
        if not held.is_set():
            held.set()
            await released.wait()

    held, released = asyncio.Event(), asyncio.Event()
    redis, other = gateway.connect(keyspace), gateway.connect(keyspace)
    always(gateway, call, hold_first)
    redis.send(packed("SET {t}data 1"))
    redis.wait(held.is_set)
    redis.send(packed("SET {t}ready 1") + packed("SET {u}other 1"))
    assert other.pipeline("SET {t}own 1", "GET {t}own") == [OK, b"1"]
    assert sorted(other("KEYS *")) == [b"{t}own", *([] if keyspace == "one" else [b"{u}other"])]
    released.set()
    assert redis.replies(3) == [OK] * 3


@pytest.mark.parametrize("read", ["GET", "STRLEN"])
@pytest.mark.parametrize("is_second", [False, True])
def test_a_later_read_does_not_see_an_earlier_state(gateway, cluster, read, is_second):
    send, python = gateway.client.get_many, cluster.client(keyspace="one")

    async def read_in_reverse(keys, **options):
        gateway.client.get_many = send
        later = await send(keys[1:], **options)
        python.put("data", "1")
        python.put("ready", "1")
        return await send(keys[:1], **options) + later

    async def read_plainly(keys, **options):
        gateway.client.get_many = read_in_reverse
        return await send(keys, **options)

    gateway.client.get_many = read_plainly if is_second else read_in_reverse
    assert gateway.connect().pipeline(f"{read} ready", f"{read} data") == [b"1" if read == "GET" else 1] * 2


def test_reads_of_quiet_keys_write_no_log_entry(gateway):
    assert gateway.connect().pipeline("GET a", "GET b") == [None, None]
    assert "txn" not in gateway.client.calls


@pytest.mark.parametrize("declared", [[], ["tag"]])
def test_a_script_keeps_its_place_on_keys_that_it_does_not_declare(gateway, declared):
    script = ("EVAL", "return redis.call('getdel', 'page')", len(declared), *declared)
    assert gateway.connect().pipeline("SET page old", script, "SET page new", "GET page") == [OK, b"old", OK, b"new"]


def test_a_script_may_not_use_the_keys_of_its_neighbours_with_another_placement(gateway):
    script = ("EVAL", "return redis.call('get', '{t}a')", 1, "{t}b")
    assert gateway.connect("tags").pipeline("SET {t}a 1", script) == [OK, Fails("^CROSSSLOT")]


def test_a_mixed_pipeline_shares_one_commit(gateway):
    script = ("EVAL", "return redis.call('incr', KEYS[1])", 1, "n")
    commands = ["SET a 1", "HSET h f 1", "GET a", script, "MULTI", "INCR m", "EXEC", "SET b 1 EX 50", "TTL b"]
    assert gateway.connect("typed").pipeline(*commands) == [OK, 1, b"1", 1, OK, QUEUED, [1], OK, 50]
    assert [each for each in gateway.client.calls if each != "hello"] == ["get_many", "txn"]


def test_sets_that_share_a_commit_keep_their_own_ttls(gateway):
    redis = gateway.connect()
    assert redis.pipeline("SET a 1 EX 50", "SET b 1", "SET c 1 EX 70", "SET d 1 EX 90", "SET d 2") == [OK] * 5
    assert redis.pipeline(*(f"TTL {key}" for key in "abcd")) == [50, -1, 70, -1]


@pytest.mark.parametrize("neighbour", ["SET {} 1", "SETNX {} 1"])
def test_a_value_that_the_nodes_refuse_does_not_fail_its_neighbours(gateway, cluster, neighbour):
    cluster.client().admin("keyspace", {"name": "one", "value_bytes": 50_000})
    redis = gateway.connect()
    assert redis("GET a") is None
    cluster.client().admin("keyspace", {"name": "one", "value_bytes": 20_000})
    redis.pipeline(neighbour.format("a"), ("SET", "large", bytes(30_000)), neighbour.format("b"))
    assert redis("MGET a large b") == [b"1", None, b"1"]


def test_reads_succeed_between_writes_that_the_role_does_not_allow(gateway):
    async def deny(options):
        if options["put"] or options["delete"]:
            raise Unauthorized("the role is read")

    redis = gateway.connect()
    assert redis.pipeline("SET a 1", "SET b 2") == [OK, OK]
    always(gateway, "txn", deny)
    gateway.client.calls.clear()
    replies = redis.pipeline(*["GET a", "SET b 3", "DEL a", "SETNX b 4", "GET b"] * 20)
    assert replies == [b"1", Fails("^NOPERM"), Fails("^NOPERM"), 0, b"2"] * 20
    assert len(gateway.client.calls) < 10


def test_reads_that_are_too_large_together_succeed(gateway, monkeypatch):
    redis, keys = gateway.connect("typed"), [f"k{number}" for number in range(12)]
    assert redis.pipeline(*(("SET", key, bytes(100)) for key in keys)) == [OK] * 12
    monkeypatch.setattr(store, "COLLECTION_READ_BYTES", 1)
    monkeypatch.setattr(store, "MAX_REPLY_BYTES", 500)
    script = "return #redis.call('get', KEYS[1])"
    assert redis.pipeline(*(("EVAL", script, 2, key, key + "x") for key in keys)) == [100] * 12


def test_a_key_that_keeps_changing_does_not_fail_the_commands_before_it(gateway, cluster):
    async def interfere(options):
        cluster.client(keyspace="one").put("hot", "1")

    always(gateway, "txn", interfere)
    assert gateway.connect().pipeline("APPEND a x", "APPEND b x", "APPEND hot x") == [1, 1, Fails("^TRYAGAIN other")]


def test_a_read_is_not_answered_from_a_commit_with_an_unknown_outcome(gateway):
    async def time_out(options):
        gateway.loop.now += options["deadline_ms"] / 1000
        raise RequestTimeout("no reply")

    always(gateway, "txn", time_out)
    assert gateway.connect().pipeline("APPEND a x", "GET b") == [Fails("^UNKNOWN"), Fails("^TRYAGAIN")]


def interleaved(command, count):
    return [each for number in range(count) for each in (f"SET k{number} v", command)]


def take_time(gateway, seconds):
    async def wait(options):
        await asyncio.sleep(seconds)

    for call in ("get_many", "txn", "incr"):
        always(gateway, call, wait)


@pytest.mark.parametrize("neighbour", ["SET {} v", "GET {}"])
@pytest.mark.parametrize("read", ["GET hot", "HGET hot f"])
def test_reads_of_a_busy_key_share_a_request_with_their_neighbours(gateway, cluster, neighbour, read):
    async def interfere(options):
        versions.append(version := b"%d" % len(versions))
        python.put("hot", version) if read == "GET hot" else python.set_fields("hot", {"f": version})

    redis, python, versions = gateway.connect("typed"), cluster.client(keyspace="typed"), []
    always(gateway, "txn", interfere)
    always(gateway, "get_many", interfere)
    replies = redis.pipeline(*(each for number in range(30) for each in (neighbour.format(number), read)))
    assert replies == [OK if "SET" in neighbour else None, versions[-1]] * 30
    assert len(versions) < 8


def test_a_read_is_not_answered_from_the_later_state_that_a_replayed_commit_returns(gateway, cluster):
    def lose_reply():
        python.put("hot", "later")
        raise RequestTimeout("no reply")

    def conflict():
        python.put("hot", "earlier")
        gateway.client.after["txn"] = lose_reply

    python, gateway.client.before["txn"] = cluster.client(keyspace="one"), conflict
    python.put("quiet", "1")
    assert gateway.connect().pipeline("GET hot", "GET quiet", "APPEND a x") == [Fails("^TRYAGAIN the reply"), b"1", 1]


@pytest.mark.parametrize(("command", "reply"), [("TTL hot", 100), ("SADD hot b", 0), ("EXISTS hot k", 2)])
def test_a_commit_checks_a_key_whose_value_does_not_decide_the_reply_alone(gateway, cluster, command, reply):
    def change(member):
        python.add("hot", member)
        python.touch("hot", 100_000)
        if member == "a":
            gateway.client.before["txn"] = lambda: change("b")

    python, redis = cluster.client(keyspace="typed"), gateway.connect("typed")
    gateway.client.before["txn"] = lambda: change("a")
    assert redis.pipeline("SET k v", "SCARD hot", command) == [OK, 2, reply]


def test_a_pipeline_takes_turns_on_the_busy_counter_of_another_gateway(cluster):
    with simulated_gateway(cluster, deadline_ms=4500) as gateway:
        other = SimulatedGateway(cluster, gateway.loop)
        redis, rival, increments = gateway.connect("typed"), other.connect("typed"), 0
        take_time(gateway, 0.01)
        redis.send(b"".join(map(packed, interleaved("INCR total", 50))))
        while redis.received.count(b"\n") < 100:
            increments += 1
            assert rival("INCR total") >= increments
        gateway.loop.run_until_complete(other.service.close())
        assert redis.replies(100)[::2] == [OK] * 50
        assert redis("GET total") == b"%d" % (increments + 50)
        assert len(gateway.client.calls) < 30


def test_a_pipeline_outlasts_its_deadline_beside_a_writer_that_takes_no_turns(gateway, cluster):
    async def interfere(options):
        python.incr("total", 1000)

    redis, python = gateway.connect("typed"), cluster.client(keyspace="typed")
    always(gateway, "txn", interfere)
    take_time(gateway, 0.01)
    replies = redis.pipeline(*interleaved("INCR total", 80))
    assert replies[::2] == [OK] * 80
    assert [total % 1000 for total in replies[1::2]] == list(range(1, 81))
    assert gateway.client.calls.count("get_many") < 80 + 20


def test_a_quota_refuses_only_the_commands_of_a_pipeline_that_store_data(gateway, cluster):
    redis, script = gateway.connect("typed"), "return redis.call('append', KEYS[1], 'x')"
    assert redis.pipeline(("MSET", "a", bytes(5000), "b", 1, "c", 1), "SADD s 1 2") == [OK, 2]
    cluster.client().admin("keyspace", {"name": "typed", "quota_bytes": 1})
    cluster.sleep(0.5)
    gateway.client.calls.clear()
    commands = ["SET n 1", "SETNX n 2", "SADD s 1", "SADD s 3", "SCARD s", "RENAME b d", ("EVAL", script, 1, "b")]
    full = Fails("^OOM")
    replies = redis.pipeline("DEL c", *commands * 10, "SETNX c 2", "MGET b c d n")
    assert replies == [1, *[full, full, 0, full, 2, full, full] * 10, full, [b"1", None, None, None]]
    assert len(gateway.client.calls) < 12
    assert redis("MGET b c d n") == [b"1", None, None, None]


def test_large_values_are_committed_in_parts_that_outlast_the_deadline():
    with simulated_gateway(simulated_cluster(value_bytes=1 << 19), deadline_ms=1000) as gateway:
        redis, keys = gateway.connect("typed"), [f"k{number}" for number in range(16)]
        assert [redis("SET", key, bytes(500_000)) for key in keys] == [OK] * 16
        gateway.client.calls.clear()
        take_time(gateway, 0.15)
        assert redis.pipeline(*(f"EXPIRE {key} 100" for key in keys)) == [1] * 16
        assert gateway.client.calls.count("txn") == 8
