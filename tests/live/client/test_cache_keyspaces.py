"""The cache backends refuse a keyspace while it keeps siblings."""

import pickle
import sys
from time import sleep

import pytest

from kvbus import Client
from kvbus.errors import ConfigError
from tests.live.local_cluster import local_cluster
from tests.programs import output_of

pytest.importorskip("django")
pytest.importorskip("cachelib")
from kvbus.contrib import cachelib, django, keyspace_check

SETTINGS = '[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n[keyspaces.latest]\nconflicts = "newest"\n'
REFUSAL = r"keeps siblings.*keyspace of its own with: kvbus keyspace add NAME --mode cp"


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("caches") / "cluster", nodes=1, settings=SETTINGS) as running:
        yield running.addresses


def django_cache(addresses, **options):
    return django.KvbusCache(addresses, {"OPTIONS": options})


def calls_of(cache):
    return [
        lambda: cache.get("key"),
        lambda: cache.get_many(["key"]),
        lambda: cache.set("key", 1),
        lambda: cache.set("key", 1, 0),
        lambda: cache.set_many({"key": 1}),
        lambda: cache.add("key", 1),
        lambda: cache.incr("key"),
        lambda: cache.touch("key"),
        lambda: cache.delete("key"),
        lambda: cache.delete_many(["key"]),
        cache.clear,
    ]


@pytest.mark.parametrize("ignore_outages", [False, True])
def test_each_call_is_refused_and_writes_nothing(addresses, ignore_outages):
    flask_cache = cachelib.KvbusCache(addresses, ignore_outages=ignore_outages)
    for call in [*calls_of(django_cache(addresses, ignore_outages=ignore_outages)), lambda: flask_cache.inc("key")]:
        with pytest.raises(ConfigError, match=REFUSAL):
            call()
    with Client(addresses) as client:
        assert list(client.scan()) == []


def test_backends_of_several_threads_read_the_settings_once(addresses, monkeypatch):
    hello, calls = Client.hello, []
    monkeypatch.setattr(Client, "hello", lambda client: (calls.append(client), hello(client))[1])
    for number in range(11):
        django_cache(addresses, keyspace="bank", deadline_ms=20_000).set("key", 1)
        calls_of(django_cache(addresses, keyspace="bank", deadline_ms=20_000))[number]()
    assert len(calls) == 1


def test_first_call_after_a_switch_is_refused_until_the_switch_back(addresses):
    def switch(mode):
        options = ["--mode", mode, "--yes", "--connect", addresses[0]]
        output_of(sys.executable, "-m", "kvbus", "keyspace", "set", "bank", *options)

    # Each backend has its own client, because its options differ.
    caches = [django_cache(addresses, keyspace="bank", deadline_ms=10_000 + number) for number in range(5)]
    for cache in caches:
        cache.set("hits", 0)
    switch("ap")
    first_calls = [("get", "hits"), ("get_many", ["hits"]), ("set", "a", 1), ("set_many", {"b": 1}), ("add", "c", 1)]
    for cache, (method, *arguments) in zip(caches, first_calls, strict=True):
        with pytest.raises(ConfigError, match=REFUSAL):
            getattr(cache, method)(*arguments)
    switch("cp")
    assert [cache.incr("hits") for cache in caches] == [1, 2, 3, 4, 5]


def test_changed_conflicts_are_noticed(addresses, monkeypatch):
    monkeypatch.setattr(keyspace_check, "_RECHECK_SECONDS", 3600)
    reader = cachelib.KvbusCache(addresses, keyspace="latest")
    reader.set("key", 0)
    monkeypatch.undo()
    writer = cachelib.KvbusCache(addresses, keyspace="latest")
    writer.set("key", 0)
    with Client(addresses, keyspace="latest") as client:
        client.admin("keyspace", {"name": "latest", "conflicts": "siblings"})
        sleep(keyspace_check._RECHECK_SECONDS)
        client.put("cache/key", pickle.dumps(1), ctx=b"")
    for call in (lambda: reader.get("key"), lambda: writer.set("other", 1)):
        with pytest.raises(ConfigError, match=REFUSAL):
            call()
