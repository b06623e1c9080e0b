"""Django's ``clear`` deletes the keys of its own cache, and no others."""

import pytest

from kvbus.contrib.django import KvbusCache

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})
PREFIXES = ("", "sessions", "shop", "shop:admin", "shop:2fa", "shopping", "s.op")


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
