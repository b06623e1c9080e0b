"""TTLs in both modes. ``get`` returns the remaining TTL, ``touch`` sets a new TTL, and ``modify`` preserves it."""

from typing import cast

import pytest

from kvbus.client import GetReply, Siblings
from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster

pytestmark = pytest.mark.tier("quick")


KEYSPACES = {"default": Keyspace(name="default", mode="ap"), "bank": Keyspace(name="bank", mode="cp")}


@pytest.fixture(scope="module")
def cluster() -> SimulatedCluster:
    """Return a cluster with one keyspace of each mode."""
    return SimulatedCluster(3, KEYSPACES)


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_get_returns_the_remaining_ttl(cluster: SimulatedCluster, keyspace: str) -> None:
    client = cluster.client(keyspace=keyspace)
    client.put(b"a", b"1", ttl_ms=10_000)
    client.put(b"b", b"2")
    cluster.sleep(3)
    left = client.get(b"a", with_ttl=True).ttl_ms
    assert left is not None
    assert 6000 < left <= 7000
    found = cast("list[GetReply]", client.get_many([b"a", b"b", b"c"], with_ttl=True, raise_on_error=True))
    assert [(each.value, each.ttl_ms is None) for each in found] == [(b"1", False), (b"2", True), (None, True)]


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_modify_keeps_the_ttl_unless_a_new_one_is_given(cluster: SimulatedCluster, keyspace: str) -> None:
    client = cluster.client(keyspace=keyspace)
    client.put(b"m", b"1", ttl_ms=10_000)
    cluster.sleep(3)
    client.modify(b"m", lambda found: found[0] + b"+")
    assert 6000 < (client.get(b"m", with_ttl=True).ttl_ms or 0) <= 7000
    client.modify(b"m", lambda found: found[0] + b"+", ttl_ms=60_000)
    assert 59_000 < (client.get(b"m", with_ttl=True).ttl_ms or 0) <= 60_000
    client.put(b"n", b"1")
    client.modify(b"n", lambda found: found[0] + b"+")
    assert client.get(b"n", with_ttl=True).ttl_ms is None


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_touch_extends_the_ttl_of_an_existing_key(cluster: SimulatedCluster, keyspace: str) -> None:
    client = cluster.client(keyspace=keyspace)
    assert not client.touch(b"t", 1000)
    assert client.get(b"t").values == []
    client.put(b"t", b"1", ttl_ms=2000)
    assert client.touch(b"t", 10_000)
    cluster.sleep(5)
    assert client.get(b"t").value == b"1"
    with pytest.raises(TypeError, match="ttl_ms must be an int"):
        client.touch(b"t", cast("int", "1000"))
    cluster.sleep(6)
    assert not client.touch(b"t", 10_000)


def test_touch_raises_on_siblings_and_leaves_them_unchanged(cluster: SimulatedCluster) -> None:
    client = cluster.client()
    for value in (b"a", b"b"):
        client.put(b"s", value, ctx=b"")
    with pytest.raises(Siblings):
        client.touch(b"s", 1000)
    assert sorted(client.get(b"s").values) == [b"a", b"b"]
