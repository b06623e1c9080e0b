"""The cachelib backend: documented cachelib behaviour and Flask-Caching integration."""

from collections.abc import Iterator
from datetime import timedelta
from time import sleep

import pytest

from kvbus import Client, InvalidValue, TooLarge
from tests.live.local_cluster import LocalCluster, local_cluster

pytest.importorskip("flask_caching")
from cachelib.serializers import JSONSerializer

from kvbus.contrib.cachelib import KvbusCache


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("cache") / "cluster", nodes=1, mode="cp") as running:
        yield running


@pytest.fixture
def cache(cluster: LocalCluster) -> KvbusCache:
    cache = KvbusCache(cluster.addresses, default_timeout=60, key_prefix="flask/")
    cache.clear()
    return cache


def test_values_round_trip(cache: KvbusCache) -> None:
    values = {"a": 7, "b": "text", "c": b"bytes", "d": True, "e": {"f": [1.5]}}
    assert cache.set_many(values) == list(values)
    assert cache.get_dict(*values) == values
    assert cache.set("a", 8)
    assert (cache.get("a"), cache.has("a"), cache.get("absent"), cache.has("absent")) == (8, True, None, False)
    assert (cache.delete("a"), cache.delete("a")) == (True, False)
    assert cache.delete_many("b", "absent") == ["b", "absent"]
    assert cache.get_many("a", "b", "c") == [None, None, b"bytes"]


def test_value_expires_after_its_timeout(cache: KvbusCache) -> None:
    cache.set("brief", 1, timeout=timedelta(seconds=1))
    cache.set("for ever", 1, timeout=0)
    cache.set("usual", 1)
    sleep(1.1)
    assert cache.get_many("brief", "for ever", "usual") == [None, 1, 1]


def test_add_keeps_an_existing_value(cache: KvbusCache) -> None:
    assert cache.add("key", "first")
    assert not cache.add("key", "second")
    assert cache.get("key") == "first"


def test_counters_start_at_zero(cache: KvbusCache) -> None:
    assert (cache.inc("visits", 3), cache.dec("visits"), cache.get("visits")) == (3, 2, 2)


def test_clear_keeps_keys_with_another_prefix(cache: KvbusCache, cluster: LocalCluster) -> None:
    cache.set("key", 1)
    with Client(cluster.addresses) as client:
        client.put("no cache", "stays")
        assert cache.clear()
        assert client.get("no cache").value == b"stays"
    assert not cache.has("key")


def test_another_serializer_can_be_set(cache: KvbusCache, cluster: LocalCluster) -> None:
    cache.serializer = JSONSerializer()
    cache.set("key", {"a": 1})
    with Client(cluster.addresses) as client:
        assert client.get("flask/key").value == b'{"a": 1}'


@pytest.mark.parametrize(
    ("value", "error"), [(b"no JSON", InvalidValue), ("x" * 20_000, TooLarge)], ids=["bytes", "long"]
)
def test_value_that_cannot_be_stored_raises_and_keeps_the_previous_one(cache: KvbusCache, value, error) -> None:
    cache.serializer = JSONSerializer()
    cache.set("key", 1)
    for call in (
        lambda: cache.set("key", value),
        lambda: cache.set_many({"key": value}),
        lambda: cache.add("new", value),
    ):
        with pytest.raises(error):
            call()
    assert cache.get_many("key", "new") == [1, None]


def test_flask_caching_loads_the_backend_by_name(cluster: LocalCluster) -> None:
    import flask
    import flask_caching

    app = flask.Flask("shop")
    app.config.update(CACHE_TYPE="kvbus.contrib.cachelib.KvbusCache", CACHE_ARGS=[cluster.addresses])
    cache = flask_caching.Cache(app)
    made: list[int] = []

    @app.route("/")
    @cache.cached()
    def index() -> str:
        made.append(1)
        return "page"

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(3)] == ["page"] * 3
    assert made == [1]
