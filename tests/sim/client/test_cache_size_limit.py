"""``add`` of the cache backends near and above the value limit."""

import pickle

import pytest

from kvbus.contrib import django
from kvbus.contrib.expiring_values import ExpiringValues
from kvbus.errors import TooLarge
from tests.sim.redis_gateway import simulated_cluster

LIMIT = 10_240


@pytest.fixture(scope="module", params=["default", "one"])
def client(request):
    with simulated_cluster().client(keyspace=request.param) as opened:
        yield opened


@pytest.mark.parametrize("size", [LIMIT - 16, LIMIT - 15, LIMIT, LIMIT + 1])
def test_add_stores_every_value_that_set_stores(client, caplog, size):
    values, value = ExpiringValues(client, lambda: f"{size}/"), pickle.dumps(1).ljust(size)
    assert values.add("added", value, None, is_pickle=True) is (size <= LIMIT)
    assert caplog.text.count("too large") == (size > LIMIT)
    assert values.set("set", value, None) is (size <= LIMIT)
    assert not values.add("added", value, None, is_pickle=True)


def test_django_raises_only_for_a_new_session_that_is_too_large(client, monkeypatch):
    monkeypatch.setattr(django, "shared_client", lambda *_: client)
    cache, page = django.KvbusCache("unused", {}), "x" * LIMIT
    with pytest.raises(TooLarge):
        cache.add("django.contrib.sessions.cache" + "a" * 32, page)
    assert cache.add("page", page) is False
    assert cache.get_or_set("page", page) == page
