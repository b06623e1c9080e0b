"""The cache backends with ``ignore_outages`` in a simulated test."""

import threading

import pytest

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
