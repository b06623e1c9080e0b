"""The cache backends behave like the Redis and memcached backends of Django, cachelib and Flask-Caching."""

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvbus import Client
from tests.live.local_cluster import local_cluster

pytest.importorskip("django")
pytest.importorskip("flask_caching")
import flask
import flask_caching
from cachelib.serializers import JSONSerializer

from kvbus.contrib import django

BACKEND = "kvbus.contrib.cachelib.KvbusCache"


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    settings = '[keyspaces.default]\nconflicts = "newest"\n[keyspaces.bank]\nmode = "cp"\n'
    with local_cluster(tmp_path_factory.mktemp("caches") / "cluster", nodes=1, settings=settings) as running:
        yield running.addresses


@pytest.fixture(params=["default", "bank"])
def keyspace(request):
    return request.param


@pytest.fixture
def client(addresses, keyspace):
    with Client(addresses, keyspace=keyspace) as client:
        yield client


@pytest.fixture
def django_cache(addresses, keyspace):
    cache = django.KvbusCache(addresses, {"OPTIONS": {"keyspace": keyspace}})
    cache.clear()
    return cache


@pytest.fixture
def cachelib_cache(addresses, keyspace):
    options = {"keyspace": keyspace, "key_prefix": "cache/"}
    app = flask.Flask("shop")
    flask_caching.Cache(app, config={"CACHE_TYPE": BACKEND, "CACHE_ARGS": [addresses], "CACHE_OPTIONS": options})
    (cache,) = app.extensions["cache"].values()
    cache.clear()
    yield cache
    cache._values._client.close()


@pytest.fixture(params=["django_cache", "cachelib_cache"])
def cache(request, keyspace):
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("size", [15_000, 20_000_000])
def test_oversized_value_is_dropped_with_the_old_value(cache, caplog, size):
    is_django, page = isinstance(cache, django.KvbusCache), "x" * size
    cache.set("page", "old")
    assert not cache.set("page", page)
    assert cache.get("page") is None
    assert cache.add("page", page) is False
    cache.set("page", "old")
    assert cache.set_many({"page": page, "title": "new"}) == ["page" if is_django else "title"]
    assert (cache.get("page"), cache.get("title")) == (None, "new")
    assert caplog.text.count("too large") == 3


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_long_keys_are_distinct_and_cleared(cache):
    first, second, third = ("é" * 2000 + end for end in "abc")
    cache.set(first, 1)
    cache.set_many({second: 2})
    assert cache.add(third, 3)
    assert [cache.get(key) for key in (first, second, third)] == [1, 2, 3]
    assert cache.delete(first)
    cache.clear()
    assert [cache.get(key) for key in (first, second, third)] == [None] * 3


def test_longest_key_of_earlier_versions_stays_readable(cachelib_cache, client):
    key = "k" * (1024 - len("cache/"))
    client.put(f"cache/{key}", pickle.dumps("old"))
    assert cachelib_cache.get(key) == "old"


@pytest.mark.parametrize("timeout", [-1, -60])
def test_negative_timeout_expires_immediately(cache, timeout):
    cache.set_many({"a": 1, "b": 1})
    cache.set("a", 2, timeout)
    cache.set_many({"b": 2}, timeout)
    assert cache.add("c", 2, timeout)
    assert [cache.get(key) for key in "abc"] == [None] * 3


def test_very_long_timeout_is_accepted(cache):
    cache.set("key", 1, 10**12)
    assert cache.get("key") == 1


@pytest.mark.parametrize("keyspace", ["bank"])
def test_only_one_concurrent_delete_succeeds(cache):
    with ThreadPoolExecutor(8) as threads:
        for _ in range(5):
            cache.set("token", 1)
            assert sum(threads.map(cache.delete, ["token"] * 8)) == 1


@pytest.mark.parametrize("keyspace", ["default"])
def test_touch_keeps_the_newest_of_concurrent_values(django_cache, client):
    for value in (1, 2):
        client.put("django/:1:key", pickle.dumps(value), ctx=b"")
    assert django_cache.touch("key", 60)
    assert django_cache.get("key") == 2


def test_django_async_methods_match_the_sync_ones(django_cache, client):
    async def run():
        assert await django_cache.aset_many({"hits": 0, "page": "x" * 15_000}, None) == ["page"]
        await asyncio.gather(*(django_cache.aincr("hits", 2) for _ in range(20)), django_cache.adecr("hits"))
        assert await django_cache.aget_many(["hits", "page"]) == {"hits": 39}
        assert client.get("django/:1:hits", with_ttl=True).ttl_ms is None
        assert await django_cache.ahas_key("hits")
        await django_cache.adelete_many(["hits"])
        assert not await django_cache.ahas_key("hits")

    asyncio.run(run())


def test_django_accepts_semicolons_and_timeouts_from_the_environment(addresses):
    django.KvbusCache(";".join(addresses), {}).set("key", 1, "60")
    with Client(addresses) as client:
        assert client.get("django/:1:key", with_ttl=True).ttl_ms <= 61_000


def test_cachelib_counters_keep_their_ttl(cachelib_cache, client):
    cachelib_cache.set("lasting", 1, timeout=0)
    cachelib_cache.set("window", 1, timeout=30)
    assert [cachelib_cache.inc(key) for key in ("lasting", "window", "new")] == [2, 2, 1]
    lasting, window, new = (client.get(f"cache/{key}", with_ttl=True).ttl_ms for key in ("lasting", "window", "new"))
    assert lasting is None
    assert window < 60_000 < new


def test_cachelib_drops_the_old_value_if_the_new_one_cannot_be_serialized(cachelib_cache):
    cachelib_cache.serializer = JSONSerializer()
    cachelib_cache.set_many({"a": 1, "b": 1})
    assert not cachelib_cache.set("a", b"")
    assert cachelib_cache.set_many({"b": b""}) == []
    assert not cachelib_cache.add("a", b"")
    assert cachelib_cache.get_many("a", "b") == [None, None]


def test_cachelib_drops_the_old_value_if_pickle_raises_another_error(cachelib_cache, caplog):
    cachelib_cache.set_many({"a": 1, "b": 1})
    assert not cachelib_cache.set("a", threading.Lock())
    assert cachelib_cache.set_many({"b": (each for each in "ab"), "c": 1}) == ["c"]
    assert cachelib_cache.get_many("a", "b", "c") == [None, None, 1]
    assert "cannot pickle" in caplog.text


@pytest.mark.parametrize("keyspace", ["default"])
@pytest.mark.parametrize(
    ("app_config", "init_config", "prefix"),
    [
        ({}, {}, "flask_cache_"),
        ({"CACHE_KEY_PREFIX": "shop_"}, {}, "shop_"),
        ({"CACHE_KEY_PREFIX": "shop_"}, {"CACHE_KEY_PREFIX": "blog_"}, "blog_"),
        ({"CACHE_KEY_PREFIX": lambda: "tenant_"}, {}, "tenant_"),
        ({"CACHE_KEY_PREFIX": "shop_", "CACHE_OPTIONS": {"key_prefix": "own/"}}, {}, "own/"),
    ],
)
def test_flask_caching_uses_its_prefix(addresses, client, cachelib_cache, app_config, init_config, prefix):
    app, cache = flask.Flask("shop"), flask_caching.Cache()
    app.config.update(app_config, CACHE_TYPE=BACKEND, CACHE_ARGS=[addresses])
    cache.init_app(app, init_config)
    cachelib_cache.set("session", "anna")
    with app.app_context():
        cache.set(7, "page")
        assert client.get(f"{prefix}7").value
        cache.clear()
        assert not cache.has(7)
        cache.cache._values._client.close()
    assert cachelib_cache.get("session") == "anna"
