"""A command that reads several keys returns a consistent result, even if a key changes before every request."""

from functools import partial
from itertools import count

import hiredis
import pytest

from kvbus.errors import NoQuorum
from kvbus.gateway.redis import evaluation
from kvbus.gateway.redis.commands import sets as set_commands
from kvbus.gateway.redis.replies import encode_in_steps
from kvbus.gateway.redis.requests import store
from kvbus.gateway.redis.requests.store import RefusalLog
from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import Fails


@pytest.fixture
def cluster():
    return simulated_cluster(value_bytes=1 << 20)


@pytest.fixture
def gateway(cluster):
    with simulated_gateway(cluster, deadline_ms=2000) as running:
        yield running


def write_before(gateway, names, write):
    """Call ``write`` with a growing number before each of the gateway's requests that has one of ``names``."""
    numbers = count(1)

    def send(original, *arguments, **options):
        write(next(numbers))
        return original(*arguments, **options)

    for name in names:
        setattr(gateway.client, name, partial(send, getattr(gateway.client, name)))


def test_union_is_not_starved(cluster, gateway):
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    write_before(gateway, ["txn", "get_many"], lambda number: other.add("ab"[number % 2], b"%d" % number))
    assert redis("SUNION a b") == [b"1", b"2"]


@pytest.mark.parametrize("key_count", [2, 200])
def test_mget_is_not_starved(cluster, gateway, key_count):
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    write_before(gateway, ["txn", "get_many"], lambda number: other.txn(put={"a": f"{number}", "b": f"{-number}"}))
    a, *_, b = redis("MGET", "a", *range(key_count - 2), "b")
    assert int(a) == -int(b)


def test_mget_of_more_keys_than_a_transaction_fails_while_they_keep_changing(cluster, gateway):
    redis, other = gateway.connect(), cluster.client(keyspace="one")

    def write(_):
        gateway.loop.now += 0.1
        other.incr("0")

    write_before(gateway, ["get_many"], write)
    assert redis("MGET", *range(1025)) == Fails("^TRYAGAIN other clients kept changing.*at most 1024 keys")


def test_mget_fails_if_its_check_fails(gateway):
    async def refuse(**_):
        raise NoQuorum("no leader")

    gateway.client.txn = refuse
    assert gateway.connect()("MGET", *range(200)) == Fails("^TRYAGAIN")


@pytest.mark.parametrize("cold_keys", [0, 3])
def test_read_only_transaction_sees_one_point_in_time(cluster, gateway, cold_keys):
    """With cold keys, the values are too large to be part of the conflict."""
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    for number in range(cold_keys):
        other.put(f"cold{number}", bytes(900_000))
    write_before(gateway, ["txn", "get_many"], lambda number: other.txn(put={"a": f"{number}", "b": f"{-number}"}))
    a, b, *sizes = redis.pipeline("MULTI", "GET a", "GET b", *(f"STRLEN cold{n}" for n in range(cold_keys)), "EXEC")[-1]
    assert (int(a), sizes) == (-int(b), [900_000] * cold_keys)


@pytest.mark.parametrize(
    "commands",
    [
        ["MULTI", "GET a", "TTL b", "EXEC"],
        [("EVAL", "return {redis.call('GET', KEYS[1]), redis.call('TTL', KEYS[2])}", 2, "a", "b")],
    ],
)
def test_ttl_of_a_changed_key_is_current(cluster, gateway, commands):
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    write_before(gateway, ["txn"], lambda number: other.txn(put={"a": f"{number}", "b": ""}, ttl_ms=number * 100_000))
    number, ttl = redis.pipeline(*commands)[-1]
    assert ttl == int(number) * 100


def test_write_that_only_the_newer_state_causes_is_committed(cluster, gateway):
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    other.put("lock", "theirs")
    gateway.client.before["txn"] = lambda: other.delete("lock")
    assert redis.pipeline("MULTI", "GET other", "SETNX lock ours", "EXEC")[-1] == [None, 1]
    assert other.get("lock").value == b"ours"


def test_watched_key_that_changes_aborts_a_read_only_transaction(cluster, gateway):
    redis, other = gateway.connect("typed"), cluster.client(keyspace="typed")
    redis("WATCH a")
    gateway.client.before["txn"] = lambda: other.put("a", "new")
    assert redis.pipeline("MULTI", "GET b", "EXEC")[-1] is None


def test_small_members_count_with_their_memory_and_are_read_in_small_slices(gateway, monkeypatch):
    redis, keys = gateway.connect("typed"), [f"set{number}" for number in range(40)]
    redis.pipeline(*(("SADD", key, *range(10)) for key in keys))
    sizes, get_many = [], gateway.client.get_many

    def recording(keys, **options):
        sizes.extend([len(keys)] * options["any_type"])
        return get_many(keys, **options)

    gateway.client.get_many = recording
    assert len(redis("SUNION", *keys)) == 10
    assert sizes == [8] * 5
    monkeypatch.setattr(store, "MAX_REPLY_BYTES", 10_000)
    assert "read fewer keys" in redis.pipeline("MULTI", *(f"SMEMBERS {key}" for key in keys), "EXEC")[-1]
    assert len(sizes) == 7


def test_sets_in_the_reply_of_a_transaction_count_with_their_memory(gateway, monkeypatch):
    redis = gateway.connect("typed")
    redis("SADD", "a", *range(10))
    monkeypatch.setattr(evaluation, "_MAX_REPLY_ITEMS", 100)
    assert "read fewer keys" in redis.pipeline("MULTI", *["SUNION a b"] * 5, "EXEC")[-1]


def test_watch_names_no_key_that_a_reservation_deletes(cluster, gateway):
    redis, replies = gateway.connect("one"), []
    redis("SET other v")
    node, watch = cluster.world.open_plain_client("n1"), {"op": "watch", "ks": "one", "placement": "one"}
    cluster.sleep(0.5)
    node.ask(watch, replies.append, patience=5.0)
    cluster.sleep(0.5)
    own = store.Store(gateway.service.gateway.users.anonymous, "one", 2000, [0], RefusalLog(), gateway.service.clock)
    assert [gateway.loop.run_until_complete(own.turns._was_reserved(b"k", 1, reserves=True)) for _ in range(2)] == [
        False,
        True,
    ]
    redis("SET k v")
    node.ask({**watch, "position": replies[0]["position"]}, replies.append, patience=5.0)
    cluster.sleep(0.5)
    assert replies[1]["keys"] == [b"k"]


@pytest.mark.parametrize("is_nested", [False, True])
def test_large_set_is_encoded_in_steps(is_nested):
    members = frozenset(b"%d" % number for number in range(70_000))
    *pauses, encoded = encode_in_steps([members] if is_nested else members, is_resp3=False)
    reader = hiredis.Reader()
    reader.feed(encoded)
    assert len(pauses) > 5
    assert set(reader.gets()[0] if is_nested else reader.gets()) == members


@pytest.fixture
def tight(gateway, monkeypatch):
    """Return a connection and 12 sets and 12 hashes, which fit into a command's memory only if they are packed."""
    redis, sets, hashes = gateway.connect("typed"), [f"s{n}" for n in range(12)], [f"h{n}" for n in range(12)]
    redis.pipeline(*(("SADD", key, "shared", b"", *(f"{key}/{n}" for n in range(18))) for key in sets))
    redis.pipeline(*(("HSET", key, *(text for n in range(20) for text in (n, f"{key}/{n}"))) for key in hashes))
    monkeypatch.setattr(store, "MAX_REPLY_BYTES", 14_000)
    return redis, sets, hashes


def test_many_large_sets_are_combined_and_deleted(tight):
    redis, sets, _ = tight
    assert sorted(redis("SINTER", *sets)) == [b"", b"shared"]
    assert sorted(redis("SDIFF", *sets)) == sorted(b"s0/%d" % n for n in range(18))
    assert redis("SUNIONSTORE", "s11", *sets) == redis("SCARD s11") == 12 * 18 + 2
    assert redis("DEL", *sets) == 12


def test_transaction_looks_into_many_large_collections(tight):
    redis, sets, hashes = tight
    lookups = [f"SMISMEMBER {key} a shared z" for key in sets] + [f"HMGET {key} 7 x" for key in hashes]
    expected = [[0, 1, 0]] * 12 + [[f"{key}/7".encode(), None] for key in hashes] + [20, 20, 1]
    assert redis.pipeline("MULTI", *lookups, "SCARD s11", "HLEN h11", "SADD s9 new", "EXEC")[-1] == expected
    assert redis("SCARD s9") == 21
    assert "read fewer keys" in redis.pipeline("MULTI", *(f"HGETALL {key}" for key in hashes), "EXEC")[-1]


def test_results_from_packed_sets_count_with_their_memory(tight, monkeypatch):
    redis, sets, _ = tight
    monkeypatch.setattr("kvbus.gateway.redis.commands.sets._MAX_UNPACKED_BYTES", 30_000)
    assert len(redis("SUNION", *sets)) == 218
    assert "read fewer keys" in redis.pipeline("MULTI", "SET k v", *[("SUNION", *sets)] * 2, "EXEC")[-1]
    assert redis("GET k") is None


def test_other_connections_are_served_between_the_sets_of_a_union(tight, gateway, monkeypatch):
    redis, sets, _ = tight
    turns, count_unpacked = [], set_commands._count_unpacked

    def observed(view, members):
        gateway.loop.call_soon(turns.append, "other")
        turns.append("set")
        return count_unpacked(view, members)

    monkeypatch.setattr(set_commands, "_count_unpacked", observed)
    monkeypatch.setattr("kvbus.gateway.redis.evaluation._STEP_SECONDS", 0)
    assert len(redis("SUNION", *sets)) == 218
    assert turns == ["set", "other"] * 12


@pytest.mark.parametrize("oversized", [("SET", "k", bytes(3 << 20)), ("DEL", *["k"] * 40_000)], ids=["bytes", "items"])
def test_oversized_command_aborts_its_transaction_and_leaves_the_connection_open(gateway, oversized):
    redis = gateway.connect("typed")
    replies = redis.pipeline("MULTI", "INCR n", oversized, "INCR n", "EXEC", "INCR n")
    assert "a request may have" in replies[2]
    assert replies[4].startswith("EXECABORT")
    assert replies[5] == 1
