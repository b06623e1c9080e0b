"""The warning for a missing key, TTLs and stored results in ``transact``, revisions in scans, and patient watches."""

import asyncio
from dataclasses import dataclass
from uuid import uuid4

import pytest

from kvbus import Client, InvalidValue, Siblings, UnknownKeyspace, Unreachable, Unsupported

KEYSPACES = {"shop": {"mode": "cp", "placement": "tags", "typed": True}, "one": {"mode": "cp", "placement": "one"}}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)


@dataclass
class Order:
    number: int


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client(keyspace="shop")


def test_a_transaction_reads_and_keeps_ttls(client):
    keys = ["{a}kept", "{a}removed", "{a}set", "{a}deleted", "{a}new"]
    client.put_many(dict.fromkeys(keys[:-1], "old"), ttl_ms=60_000, raise_on_error=True)

    def rewrite(t):
        t.put("{a}set", "first", ttl_ms=5000)
        t.delete("{a}deleted")
        for key in keys:
            t.put(key, "new", keep_ttl=True)
        t.put("{a}removed", "new")
        return [t.ttl_ms(key) for key in keys]

    expected = [pytest.approx(60_000, abs=500), None, pytest.approx(5000, abs=500), None, None]
    assert client.transact(rewrite) == expected
    assert [client.get(key, with_ttl=True).ttl_ms for key in keys] == expected
    with pytest.raises(TypeError, match="either ttl_ms or keep_ttl"):
        client.transact(lambda t: t.put("a", "b", ttl_ms=1, keep_ttl=True))


@pytest.mark.parametrize("keyspace", KEYSPACES)
@pytest.mark.parametrize("key", ["{a}orders", "orders"])
def test_a_replayed_transaction_returns_its_stored_result(client, keyspace, key):
    def order(t):
        if (number := int(t.get(key) or 0) + 1) > 2:
            raise ValueError("sold out")
        t.put(key, str(number))
        return Order(number)

    results = [client.transact(order, id=name, result_type=Order, keyspace=keyspace) for name in "aabab"]
    assert [result.number for result in results] == [1, 1, 2, 1, 2]
    assert client.transact(order, id="a", keyspace=keyspace) is None


@pytest.mark.asyncio
async def test_a_stored_result_does_not_depend_on_the_keys_with_the_placement_one(kvbus_cluster):
    def create(t):
        t.put(f"order/{(name := uuid4().hex)}", "new")
        return name

    blocking, awaited = kvbus_cluster.client(keyspace="one"), kvbus_cluster.async_client(keyspace="one")
    first = blocking.transact(create, id="a", result_type=str)
    assert blocking.transact(create, id="a", result_type=str) == first
    assert await awaited.transact(create, id="a", result_type=str) == first


def test_a_result_survives_a_lost_reply(kvbus_cluster):
    def pay(t):
        t.put("paid", "yes")
        kvbus_cluster.lose_next_reply()
        return 30

    with Client.from_url(f"{kvbus_cluster.url(keyspace='one')}&retry_writes=true") as client:
        assert client.transact(pay, id="a") == 30
        assert client.transact(pay, id="b", result_type=int) == 30


def test_a_result_that_cannot_be_returned_raises(client):
    with pytest.raises(TypeError, match="needs id"):
        client.transact(print, result_type=int)
    with pytest.raises(InvalidValue, match="not a valid int"):
        client.transact(lambda t: t.put("key", "value"), id="a", result_type=int)
    assert not client.exists("key")
    client.transact(lambda t: t.put("key", "value"), id="a")
    with pytest.raises(InvalidValue, match="without result_type"):
        client.transact(lambda t: t.put("key", "value"), id="a", result_type=object)


@pytest.mark.asyncio
async def test_a_scan_returns_revisions(kvbus_cluster, client):
    revs = [client.put("{a}1", "value", ttl_ms=60_000).rev, client.add("{a}2", "member").rev]
    plain, members = client.scan("{a}", with_rev=True, with_ttl=True)
    assert [plain.rev, members.rev] == revs
    assert (plain.value, plain.ttl_ms > 0, members.typed_value.members) == (b"value", True, {b"member"})
    async with kvbus_cluster.async_client(keyspace="shop") as other:
        assert [entry.rev for entry in (await other.scan_page("{a}", with_rev=True)).entries] == revs
    client.put("key", "value", keyspace="default")
    with pytest.raises(Unsupported, match="omit with_rev"):
        list(client.scan(with_rev=True, keyspace="default"))


@pytest.mark.asyncio
async def test_a_watch_can_wait_for_the_cluster(kvbus_cluster, client, caplog):
    client.put("config/rate", "10")
    kvbus_cluster.stop("n1")
    async with kvbus_cluster.async_client(keyspace="shop") as other:
        with pytest.raises(Unreachable):
            await anext(other.watch("config/"))
        first = asyncio.ensure_future(anext(other.watch("config/", wait_for_cluster=True)))
        await asyncio.sleep(30)
        assert (first.done(), "keeps trying" in caplog.text) == (False, True)
        kvbus_cluster.start("n1")
        assert (await first).value == b"10"
        with pytest.raises(UnknownKeyspace):
            await anext(other.watch(keyspace="missing", wait_for_cluster=True))


def test_a_patched_from_url_can_return_the_client_of_the_fixture(kvbus_cluster, monkeypatch):
    monkeypatch.setattr(Client, "from_url", lambda url: kvbus_cluster.client(keyspace="shop"))
    Client.from_url("kvbus://production").put("a", "1")
    assert kvbus_cluster.client(keyspace="shop").get("a").value == b"1"


def test_a_collection_names_the_key_with_siblings_and_the_option_merge(kvbus_cluster):
    client = kvbus_cluster.client()
    carts, ctx = client.collection("cart/", dict), client.put("cart/anna", "{}").ctx
    for value in ('{"beer":1}', '{"wine":1}'):
        client.put("cart/anna", value, ctx=ctx)
    for call in (lambda: carts.get("anna"), lambda: list(carts.items())):
        with pytest.raises(Siblings) as raised:
            call()
        assert [part in str(raised.value) for part in ("'anna'", "merge=", "modify()")] == [True, True, False]
