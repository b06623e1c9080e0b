"""The Django cache backend implements the behaviour that Django documents."""

from collections.abc import Iterator
from time import sleep

import pytest

from kvbus import Client
from tests.live.local_cluster import LocalCluster, local_cluster

pytest.importorskip("django")
from kvbus.contrib.django import KvbusCache


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("cache") / "cluster", nodes=1, mode="cp") as running:
        yield running


@pytest.fixture
def cache(cluster: LocalCluster) -> KvbusCache:
    cache = KvbusCache(cluster.addresses, {})
    cache.clear()
    return cache


def test_values_round_trip(cache: KvbusCache) -> None:
    for value in (7, "text", b"bytes", None, True, {"a": [1.5, ("b",)]}):
        cache.set("key", value)
        assert cache.get("key", "default") == value
        assert "key" in cache
    assert cache.delete("key")
    assert not cache.delete("key")
    assert cache.get("key", "default") == "default"


def test_value_expires_after_its_timeout(cache: KvbusCache) -> None:
    cache.set_many({"brief": 1, "touched": 1, "kept": 1}, timeout=0.3)
    cache.set("for-ever", 1, timeout=None)
    assert cache.touch("touched", 60)
    assert cache.touch("kept", None)
    assert not cache.touch("absent")
    sleep(0.4)
    assert cache.get_many(["brief", "touched", "kept", "for-ever"]) == {"touched": 1, "kept": 1, "for-ever": 1}


@pytest.mark.parametrize("timeout", [0, -1])
def test_non_positive_timeout_removes_the_value(cache: KvbusCache, timeout: int) -> None:
    assert cache.add("key", 1, timeout)
    cache.set("key", 1)
    cache.set("key", 2, timeout)
    assert "key" not in cache
    cache.set("key", 1)
    assert cache.set_many({"key": 2}, timeout) == []
    assert "key" not in cache
    cache.set("key", 1)
    assert cache.touch("key", timeout)
    assert "key" not in cache


def test_add_keeps_an_existing_value(cache: KvbusCache) -> None:
    assert cache.add("key", "first")
    assert not cache.add("key", "second")
    assert cache.get("key") == "first"
    assert cache.get_or_set("key", "third") == "first"


def test_incr_and_decr_keep_the_ttl(cache: KvbusCache) -> None:
    cache.set("visits", 40, timeout=0.3)
    assert cache.incr("visits", 3) == 43
    assert cache.decr("visits") == 42
    sleep(0.4)
    with pytest.raises(ValueError, match="visits"):
        cache.incr("visits")


def test_versions_and_prefixes_are_isolated(cache: KvbusCache, cluster: LocalCluster) -> None:
    other = KvbusCache(",".join(cluster.addresses), {"KEY_PREFIX": "other", "VERSION": 2})
    cache.set("key", 1)
    cache.set("key", 2, version=2)
    other.set("key", 3)
    assert (cache.get("key"), cache.get("key", version=2), other.get("key")) == (1, 2, 3)
    assert cache.incr_version("key", 4) == 5
    assert (cache.get("key"), cache.get("key", version=5)) == (None, 1)
    with Client(cluster.addresses) as client:
        client.put("no cache", "stays")
        cache.clear()
        assert client.get("no cache").value == b"stays"
    assert (cache.get("key", version=2), other.get("key")) == (None, 3)


def test_threads_share_a_client(cache: KvbusCache, cluster: LocalCluster) -> None:
    # Django creates a backend per thread, and its development server creates a thread per request.
    assert KvbusCache(cluster.addresses, {})._values._client is cache._values._client
