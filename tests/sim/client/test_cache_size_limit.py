"""The cache backends near and above the value limit."""

import pickle

import pytest
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends import cached_db

from kvbus.contrib import django
from kvbus.contrib.expiring_values import ExpiringValues
from kvbus.contrib.keyspace_check import KeyspaceCheck
from kvbus.errors import TooLarge
from tests.sim.support.redis_gateway import simulated_cluster

pytestmark = pytest.mark.tier("nightly")


LIMIT = 10_240


@pytest.fixture(scope="module", params=["newest", "one"])
def client(request):
    with simulated_cluster().client(keyspace=request.param) as opened:
        yield opened


@pytest.mark.parametrize("size", [LIMIT, LIMIT + 1])
def test_add_stores_every_value_that_set_stores(client, caplog, size):
    values, value = ExpiringValues(client, KeyspaceCheck(client), lambda: f"{size}/"), pickle.dumps(1).ljust(size)
    assert values.add("added", value, None, raise_too_large=False) is (size <= LIMIT)
    assert caplog.text.count("too large") == (size > LIMIT)
    assert values.set("set", value, None, raise_too_large=False) is (size <= LIMIT)
    assert not values.add("added", value, None, raise_too_large=False)


def test_django_raises_only_for_a_new_session_that_is_too_large(client, monkeypatch):
    monkeypatch.setattr(django, "shared_client", lambda *_, **__: client)
    cache, page = django.KvbusCache("unused", {}), "x" * LIMIT
    with pytest.raises(TooLarge):
        cache.add("django.contrib.sessions.cache" + "a" * 32, page)
    assert cache.add("page", page) is False
    assert cache.get_or_set("page", page) == page


class OwnSessions(cache_sessions.SessionStore):
    cache_key_prefix = "own."


class OwnCachedSessions(cached_db.SessionStore):
    cache_key_prefix = "own.db."


@pytest.mark.parametrize("store", [cache_sessions.SessionStore, OwnSessions])
def test_session_that_only_the_cache_stores_keeps_its_previous_value(client, monkeypatch, store):
    monkeypatch.setattr(django, "shared_client", lambda *_, **__: client)
    cache, key = django.KvbusCache("unused", {}), store.cache_key_prefix + "b" * 32
    cache.set(key, "small")
    with pytest.raises(TooLarge):
        cache.set(key, "x" * LIMIT)
    assert cache.get(key) == "small"


@pytest.mark.parametrize("store", [cached_db.SessionStore, OwnCachedSessions])
def test_session_that_the_database_stores_leaves_the_cache(client, monkeypatch, store):
    monkeypatch.setattr(django, "shared_client", lambda *_, **__: client)
    cache, key = django.KvbusCache("unused", {}), store.cache_key_prefix + "b" * 32
    cache.set(key, "small")
    cache.set(key, "x" * LIMIT)
    assert cache.get(key) is None
