"""Django's ``clear`` deletes the keys of its own cache, and no others."""

import pickle

import pytest
from django.core.cache.backends.redis import RedisSerializer

from kvbus.contrib.django import KvbusCache

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})
PREFIXES = ("", "sessions", "shop", "shop:admin", "shop:2fa", "shop:2", "shopping", "s.op")


@pytest.mark.parametrize("own_version", [1, "a1+b"])
def test_clear_deletes_all_versions_of_its_own_prefix_only(kvbus_cluster, own_version):
    caches = {each: KvbusCache(kvbus_cluster.url(), {"KEY_PREFIX": each, "VERSION": own_version}) for each in PREFIXES}
    versions = (None, 2, -1, "2026.1")
    for cleared in PREFIXES:
        for cache in caches.values():
            for version in versions:
                cache.set("a:1:b", 1, version=version)
        caches[cleared].clear()
        left = {name: sum(cache.has_key("a:1:b", each) for each in versions) for name, cache in caches.items()}
        assert left == dict.fromkeys(PREFIXES, len(versions)) | {cleared: 0}


class TenantCache(KvbusCache):
    def make_key(self, key, version=None):
        return f"acme/{key}"


@pytest.mark.parametrize(
    ("backend", "function"), [(KvbusCache, lambda key, prefix, version: f"acme/{key}"), (TenantCache, None)]
)
def test_clear_finds_the_keys_of_another_format(kvbus_cluster, backend, function):
    cache = backend(kvbus_cluster.url(), {"KEY_PREFIX": "shop", "KEY_FUNCTION": function})
    cache.set("key", 1)
    cache.clear()
    assert not cache.has_key("key")


def tenant_key(key, prefix, version):
    return f"acme:{prefix}:{version}:{key}"


@pytest.mark.parametrize(
    "other",
    [{"KEY_PREFIX": "sessions"}, {"KEY_PREFIX": "sessions", "KEY_FUNCTION": tenant_key}, {"KEY_PREFIX": "pages"}],
)
def test_clear_with_a_key_function_spares_other_caches(kvbus_cluster, other):
    pages = KvbusCache(kvbus_cluster.url(), {"KEY_PREFIX": "pages", "KEY_FUNCTION": tenant_key})
    sessions = KvbusCache(kvbus_cluster.url(), other)
    for cache in (pages, sessions):
        cache.set("set", 1)
        cache.set_many({"many": 2})
        cache.add("added", 3)
        cache.set("counted", 3)
        cache.incr("counted")
    pages.clear()
    stored = {"set": 1, "many": 2, "added": 3, "counted": 4}
    assert (pages.get_many(stored), sessions.get_many(stored)) == ({}, stored)


def test_clear_finds_the_keys_of_an_earlier_key_function_or_another_tenant(kvbus_cluster):
    before = KvbusCache(kvbus_cluster.url(), {"KEY_FUNCTION": tenant_key})
    after = KvbusCache(kvbus_cluster.url(), {"KEY_FUNCTION": lambda key, prefix, version: f"bolt:{key}"})
    before.set("key", 1)
    after.clear()
    assert not before.has_key("key")


@pytest.mark.parametrize("function", [None, tenant_key])
def test_values_are_shared_with_a_version_that_writes_no_mark(kvbus_cluster, function):
    cache = KvbusCache(kvbus_cluster.url(), {"KEY_PREFIX": "pages", "KEY_FUNCTION": function})
    with kvbus_cluster.client() as client:
        cache.set("new", [1])
        client.put(f"django/{cache.make_key('old')}", pickle.dumps([2]))
        assert RedisSerializer().loads(client.get(f"django/{cache.make_key('new')}").value) == [1]
    assert cache.get("old") == [2]
    cache.clear()
    assert cache.get_many(["new", "old"]) == {}
