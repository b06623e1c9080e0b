"""The cache backends during outages, with and without ``ignore_outages``."""

import threading

import pytest

from kvbus import ClientError, RequestTimeout
from kvbus.contrib import cachelib, django

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})
OPTIONS = {"ignore_outages": True, "deadline_ms": 1000}


def test_the_probe_needs_no_thread_and_finds_the_node_again(kvbus_cluster):
    cache, threads = cachelib.KvbusCache(kvbus_cluster.url(), **OPTIONS), set(threading.enumerate())
    cache.set("kept", 1)
    with kvbus_cluster.hang("n1"):
        assert cache.get("kept") is None
        kvbus_cluster.sleep(5)
        started_at = kvbus_cluster.now()
        assert cache.get("kept") is None
        assert kvbus_cluster.now() - started_at < OPTIONS["deadline_ms"] / 1000 / 100
        assert set(threading.enumerate()) <= threads
    assert any(cache.get("kept") == 1 for _ in range(10_000))


def test_an_increment_returns_its_amount_during_an_outage(kvbus_cluster):
    cache = django.KvbusCache(kvbus_cluster.url(), {"OPTIONS": OPTIONS})
    with pytest.raises(ValueError, match="not found"):
        cache.incr("hits")
    cache.set("hits", 5)
    kvbus_cluster.kill("n1")
    assert (cache.incr("hits", 2), cache.decr("hits")) == (2, -1)
    assert cachelib.KvbusCache(kvbus_cluster.url(), **OPTIONS).inc("hits", 2) == 2


@pytest.fixture(params=["django", "cachelib"])
def new_cache(request):
    if request.param == "django":
        return lambda url, **options: django.KvbusCache(url, {"OPTIONS": options})
    return cachelib.KvbusCache


def test_a_lost_reply_is_hidden_in_a_cp_keyspace(kvbus_cluster, new_cache):
    cache = new_cache(kvbus_cluster.url())
    cache.set("session", "guest")
    kvbus_cluster.lose_next_reply()
    assert [cache.add("lock", 1), cache.add("lock", 1)] == [True, False]
    kvbus_cluster.lose_next_reply()
    cache.set("session", "anna")
    assert cache.get("session") == "anna"
    kvbus_cluster.lose_next_reply()
    assert [cache.delete("session"), cache.delete("session")] == [True, False]


@pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "ap", "conflicts": "newest"}})
def test_a_write_is_not_repeated_in_an_ap_keyspace(kvbus_cluster, new_cache):
    cache = new_cache(kvbus_cluster.url())
    for write in (lambda: cache.set("a", 1), lambda: cache.set_many({"a": 1}), lambda: cache.delete("a")):
        cache.set("a", 0)
        kvbus_cluster.lose_next_reply()
        with pytest.raises(RequestTimeout):
            write()


@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": "cp"})
def test_a_paused_node_does_not_bring_back_deleted_keys(kvbus_cluster, new_cache):
    cache, keys = new_cache(kvbus_cluster.url(), deadline_ms=15_000), [f"session-{number}" for number in range(20)]
    for node in ("n1", "n2", "n3"):
        cache.set_many(dict.fromkeys(keys, "guest"))
        with kvbus_cluster.hang(node):
            cache.set_many(dict.fromkeys(keys, "anna"))
            assert all([*map(cache.delete, keys)])
        kvbus_cluster.sleep(5)
        assert [*map(cache.get, keys)] == [None] * len(keys)


@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": "cp"})
def test_without_a_quorum_a_cache_raises_or_misses_at_once(kvbus_cluster, new_cache):
    strict, lenient = new_cache(kvbus_cluster.url()), new_cache(kvbus_cluster.url(), ignore_outages=True)
    strict.set_many({"tea": 3, "beer": 5})
    assert lenient.get("tea") == 3
    kvbus_cluster.stop("n2"), kvbus_cluster.stop("n3")
    kvbus_cluster.sleep(5)
    with pytest.raises(ClientError):
        strict.set_many({"tea": 4, "beer": 6})
    started_at = kvbus_cluster.now()
    lenient.set_many({"tea": 4, "beer": 6})
    assert lenient.get("tea") is None
    assert kvbus_cluster.now() - started_at < 1
