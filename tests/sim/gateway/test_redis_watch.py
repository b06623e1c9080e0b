"""Changes that keep a key's revision: a missing key is created and deleted again, or a ``touch`` sets a TTL."""

import pytest

from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, Fails

TRANSACTION = ("MULTI", "SET result 1", "EXEC")
UNDECLARED_GET = ("EVAL", "return redis.call('get', 'k')", 0)


@pytest.fixture
def cluster():
    return simulated_cluster()


@pytest.fixture
def python(cluster):
    return cluster.client(keyspace="typed")


@pytest.fixture
def gateway(cluster):
    with simulated_gateway(cluster) as running:
        yield running


@pytest.fixture
def watcher(gateway):
    redis = gateway.connect("typed")
    assert redis("WATCH k") == OK
    return redis


def is_aborted(watcher):
    reply, result = watcher.pipeline(*TRANSACTION, "GET result")[-2:]
    assert (reply, result) in [(None, None), ([OK], b"1")]
    return reply is None


@pytest.mark.parametrize("is_own_connection", [True, False])
@pytest.mark.parametrize(
    "reads",
    [["GET k"], ["GET j", "GET k"], ["MGET j k"], ["EXISTS k"], ["INCR k"], ["KEYS *"], ["SCAN 0"], [UNDECLARED_GET]],
    ids=str,
)
def test_exec_fails_if_a_reply_has_shown_the_key(gateway, watcher, python, reads, is_own_connection):
    python.put("k", "1")
    (watcher if is_own_connection else gateway.connect("typed")).pipeline(*reads)
    python.delete("k")
    assert is_aborted(watcher)


def test_exec_fails_if_an_error_has_shown_the_key(watcher, python):
    python.add("k", "member")
    assert watcher("GET k").startswith("WRONGTYPE")
    python.delete("k")
    assert is_aborted(watcher)


@pytest.mark.parametrize("commands", [["GET k", "DEL k"], [("EVAL", "return redis.call('getdel', 'k')", 0)]], ids=str)
def test_exec_fails_if_the_key_existed_only_within_a_shared_commit(gateway, watcher, commands):
    assert gateway.connect("typed").pipeline("SETNX k 1", *commands)[:2] == [1, b"1"]
    assert is_aborted(watcher)


@pytest.mark.parametrize(
    "writes",
    [["SET k 1 PX 100"], ["SET k 1 NX PX 100"], ["MULTI", "INCR k", "PEXPIRE k 100", "EXEC"]],
    ids=str,
)
def test_exec_fails_if_the_gateway_has_written_the_key_and_it_has_expired(cluster, gateway, watcher, writes):
    gateway.connect("typed").pipeline(*writes)
    cluster.sleep(1)
    assert is_aborted(watcher)


def test_exec_fails_if_a_batch_over_many_tags_has_written_the_key(cluster, gateway):
    watcher = gateway.connect("tags")
    assert watcher("WATCH {t}k") == OK
    gateway.connect("tags").pipeline("SET {t}k 1", *(f"SET other{number} 1" for number in range(20)))
    assert "put_many" in gateway.client.calls
    cluster.client(keyspace="tags").delete("{t}k")
    assert watcher.pipeline("MULTI", "SET {t}result 1", "EXEC")[-1] is None


def test_exec_fails_if_only_a_conflict_has_shown_the_key(gateway, watcher, python):
    gateway.client.before["txn"] = lambda: python.put("k", "1")
    assert gateway.connect("typed").pipeline("MULTI", "GET j", "GET k", "EXEC")[-1] == [None, b"1"]
    python.delete("k")
    assert is_aborted(watcher)


@pytest.mark.parametrize("call", ["get_many", "txn"])
def test_exec_fails_if_the_key_was_created_before_the_reply_to_watch(gateway, python, call):
    watcher = gateway.connect("typed")
    gateway.client.after[call] = lambda: python.put("k", "1")
    assert watcher.pipeline("WATCH k", "GET k") == [OK, b"1"]
    python.delete("k")
    assert is_aborted(watcher)


def test_exec_fails_if_a_commit_has_read_the_key(gateway, watcher, python):
    def conflict():
        python.put("busy", "x")
        gateway.client.after["get_many"] = lambda: python.put("k", "1")

    gateway.client.before["txn"] = conflict
    assert gateway.connect("typed").pipeline("APPEND busy x", "GET k") == [2, b"1"]
    python.delete("k")
    assert is_aborted(watcher)


def test_second_watch_does_not_hide_a_key_that_has_existed(watcher, python):
    python.put("k", "1")
    assert watcher("GET k") == b"1"
    python.delete("k")
    assert watcher("WATCH k") == OK
    assert is_aborted(watcher)


def test_exec_succeeds_if_the_key_has_stayed_missing(watcher):
    watcher.pipeline("GET k", "DEL k", "EXPIRE k 5", "SET k 1 XX", "SET j 1", "GET j", "KEYS *", UNDECLARED_GET)
    assert not is_aborted(watcher)


@pytest.mark.parametrize("command", ["SINTERSTORE", "SUNIONSTORE", "SDIFFSTORE"])
def test_exec_succeeds_after_an_empty_result_was_stored_in_the_missing_key(watcher, command):
    assert watcher(f"{command} k a b") == 0
    assert not is_aborted(watcher)


@pytest.mark.parametrize("exists", [True, False])
def test_empty_result_deletes_a_key_that_is_written_meanwhile(gateway, python, exists):
    if exists:
        python.put("k", "old")
    gateway.client.before["txn"] = lambda: python.put("k", "new")
    assert gateway.connect("typed")("SINTERSTORE k a b") == 0
    assert python.get("k").value is None
    is_blind_write = gateway.client.calls.count("txn") == 1
    assert is_blind_write == exists


def test_exec_succeeds_if_only_a_discarded_run_has_created_the_key(gateway, watcher, python):
    python.put("flag", "1")
    script = ("EVAL", "if redis.call('get', 'flag') then redis.call('set', KEYS[1], 1) end", 1, "j")
    assert gateway.connect("typed").pipeline(script, "MSETNX j 1 k 1", "GET k") == [None, 0, None]
    assert not is_aborted(watcher)


def test_later_watch_ignores_the_time_when_the_key_existed(gateway, watcher):
    later = gateway.connect("typed")
    assert later.pipeline("SET k 1", "GETDEL k", "WATCH k") == [OK, b"1", OK]
    assert not is_aborted(later)
    assert watcher.pipeline(*TRANSACTION)[-1] is None


def test_transaction_that_runs_again_is_not_aborted_by_its_own_write(gateway, watcher, python):
    gateway.client.before["txn"] = lambda: python.put("busy", "x")
    assert watcher.pipeline("MULTI", "SET k 1", "APPEND busy x", "EXEC", "GET k")[-2:] == [[OK, 2], b"1"]


@pytest.mark.parametrize("commands", [[], ["GET j"], ["GET j", "GET k"], ["SET j 1"]], ids=str)
@pytest.mark.parametrize("followers", [[], ["GET i"], ["SET i 1"]], ids=str)
def test_every_exec_fails_if_only_another_client_has_used_the_key(watcher, python, commands, followers):
    python.put("k", "1")
    python.delete("k")
    replies = watcher.pipeline("MULTI", *commands, "EXEC", *followers, "EXISTS j")
    assert replies[len(commands) + 1 :] == [None, *(OK if each.startswith("SET") else None for each in followers), 0]


def test_watch_asks_once_for_all_missing_keys_and_not_for_existing_ones(gateway):
    redis = gateway.connect("typed")
    assert redis.pipeline("SET a 1", "SET b 1") == [OK, OK]
    gateway.client.calls.clear()
    assert redis.pipeline("WATCH a b", "WATCH a c d e") == [OK, OK]
    assert gateway.client.calls == ["get_many", "get_many", "txn"]


def test_watch_of_missing_keys_with_different_tags_fails_at_exec(gateway):
    replies = gateway.connect("tags").pipeline("WATCH {a}k {b}k", "MULTI", "EXEC")
    assert replies == [OK, OK, Fails("^CROSSSLOT")]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("ttl_ms", [None, 5000])
def test_exec_fails_after_a_touch_of_a_watched_key(gateway, python, ttl_ms, is_late):
    watcher = gateway.connect("typed")
    python.put("k", "1", ttl_ms=ttl_ms)
    assert watcher("WATCH k") == OK
    gateway.client.before["txn" if is_late else "get_many"] = lambda: python.touch("k", 90_000)
    assert is_aborted(watcher)


@pytest.mark.parametrize(
    "command",
    [
        ("EVAL", "if redis.call('ttl', KEYS[1]) < 60 then redis.call('del', KEYS[1]) end", 1, "k"),
        ("EXPIRE", "k", 60, "GT"),
        ("RENAME", "k", "j"),
    ],
    ids=lambda command: command[0],
)
def test_command_that_depends_on_a_ttl_runs_again_after_a_touch(gateway, python, command):
    redis = gateway.connect("typed")
    python.put("k", "1", ttl_ms=30_000)
    gateway.client.before["txn"] = lambda: python.touch("k", 900_000)
    assert not isinstance(redis(*command), str)
    assert max(redis.pipeline("TTL k", "TTL j")) == 900
