"""``exists`` and ``delete_prefix`` of both clients."""

import pytest

pytestmark = pytest.mark.kvbus(mode="sim", keyspaces={"bank": "cp", "carts": {"typed": True}})


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_keys_with_the_prefix_are_counted_and_deleted(kvbus_cluster, keyspace):
    client = kvbus_cluster.client()
    client.put_many({**{f"a/{n}": "" for n in range(1100)}, "a": "", "b": ""}, raise_on_error=True, keyspace=keyspace)
    assert client.exists("a/7", keyspace=keyspace)
    deleted = client.delete_prefix("a/", keyspace=keyspace)
    assert (deleted, deleted.degraded, client.delete_prefix("a/", keyspace=keyspace)) == (1100, False, 0)
    assert not client.exists("a/7", keyspace=keyspace)
    assert sorted(entry.key for entry in client.scan(keyspace=keyspace)) == [b"a", b"b"]


@pytest.mark.asyncio
async def test_sets_exist_and_are_deleted(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="carts") as client:
        await client.add("cart/anna", "beer")
        assert (await client.exists("cart/anna"), await client.exists("cart")) == (True, False)
        with pytest.raises(ValueError, match="prefix is empty"):
            await client.delete_prefix("")
        with pytest.raises(TypeError, match=r"delete_prefix\(\) takes no option 'ttl_ms'"):
            await client.delete_prefix("cart", ttl_ms=1)
        assert await client.delete_prefix("cart", w=3) == 1
        assert not await client.exists("cart/anna")


def test_count_says_that_keys_may_remain(kvbus_cluster):
    client = kvbus_cluster.client("n1")
    client.put("a", "v")
    kvbus_cluster.partition("n1 | n2,n3")
    kvbus_cluster.sleep(6)
    deleted = client.delete_prefix("a")
    assert (deleted, deleted.degraded) == (1, True)
