"""A collection refuses the calls that would lose data or give a wrong result, and only those."""

import asyncio
from itertools import permutations

import pytest

from kvbus import BadRequest, InvalidValue, Unsupported, WrongType
from kvbus.client.api import procedures
from kvbus.client.collection.registry import _MAX_PREFIXES, Registry
from kvbus.client.machine.state_machine import ClientMachine
from tests.sim.support.feeds import HISTORY_MS

pytestmark = pytest.mark.kvbus(
    mode="sim",
    nodes=1,
    keyspaces={
        "default": {"mode": "cp", "placement": "tags", "history_ms": HISTORY_MS},
        "siblings": {},
        "newest": {"conflicts": "newest"},
        "typed": {"mode": "cp", "typed": True},
    },
)


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


def add_one(old):
    return (old or 0) + 1


def test_modify_needs_merge_only_in_a_keyspace_that_keeps_siblings(client):
    with pytest.raises(Unsupported, match=r"use a CP keyspace, or pass merge"):
        client.collection("n/", int, keyspace="siblings").modify("a", pytest.fail)
    assert not client.exists("n/a", keyspace="siblings")
    for options in ({}, {"keyspace": "newest"}, {"keyspace": "siblings", "merge": max}):
        assert [client.collection("n/", int, **options).modify("a", add_one) for _ in range(2)] == [1, 2]


@pytest.mark.asyncio
async def test_the_asyncio_client_has_the_same_guards(kvbus_cluster):
    client = kvbus_cluster.async_client()
    with pytest.raises(Unsupported, match="merge"):
        await client.collection("n/", int, keyspace="siblings").modify("a", add_one)
    assert await client.collection("n/", int, keyspace="newest").modify("a", add_one) == 1
    await client.put_many({"n/a": "1", "n/b": "[]"})
    assert await client.collection("n/", int).get_many(["a", "b"], on_invalid="skip") == [1, None]
    with pytest.raises(ValueError, match="owns_prefix"):
        client.collection("n/inner/")


@pytest.fixture
def asked(monkeypatch):
    """The ``hello`` requests that clients have sent, apart from their handshakes."""

    def on_send(operations, address, name):
        hellos.extend(each for each in operations if each.kind == "hello")

    hellos = []
    monkeypatch.setattr(ClientMachine, "on_send", staticmethod(on_send))
    return hellos


@pytest.mark.asyncio
async def test_concurrent_calls_share_one_request_for_the_settings(kvbus_cluster, asked):
    client = kvbus_cluster.async_client()
    numbers = client.collection("n/", int, keyspace="newest")
    assert await asyncio.gather(*(numbers.modify(str(key), add_one) for key in range(1000))) == [1] * 1000
    assert len(asked) == 1


def test_modify_does_not_rely_on_settings_of_the_other_mode(client):
    client.collection("n/", int, keyspace="newest").modify("a", add_one)
    client.admin("drop_keyspace", {"name": "default", "generation": 0})
    client.admin("keyspace", {"name": "default", "mode": "ap"})
    with pytest.raises(Unsupported, match="keeps siblings"):
        client.collection("n/", int).modify("a", pytest.fail)


def test_modify_is_never_refused_because_of_cached_settings(client):
    numbers = client.collection("n/", int, keyspace="siblings")
    with pytest.raises(Unsupported, match="keeps siblings"):
        numbers.modify("a", add_one)
    client.admin("keyspace", {"name": "siblings", "conflicts": "newest"})
    assert numbers.modify("a", add_one) == 1


def test_modify_rarely_asks_for_the_settings_but_notices_a_change(kvbus_cluster, client, asked):
    for keyspace in ("default", "newest") * 3:
        client.collection("n/", int, keyspace=keyspace).modify("a", add_one)
    assert len(asked) == 1
    client.admin("keyspace", {"name": "newest", "conflicts": "siblings"})
    kvbus_cluster.sleep(procedures._SETTINGS_SECONDS)
    with pytest.raises(Unsupported, match="keeps siblings"):
        client.collection("n/", int, keyspace="newest").modify("a", add_one)


def add(registry, prefix, keyspace="a", *, hash_tag=False, owns_prefix=False):
    registry.add(keyspace, prefix, hash_tag=hash_tag, owns_prefix=owns_prefix)


def test_exactly_the_prefixes_that_nest_in_an_exclusive_one_are_refused():
    collections = [
        ("", False),
        ("a/", False),
        ("a/", True),
        ("a/b/", False),
        ("a/b/c/", True),
        ("a/c/", False),
        ("a0/", False),
    ]
    for order in permutations(collections, 4):
        registry, accepted = Registry(), []
        add(registry, "a/b/", "another keyspace")
        for new in order:
            pairs = [pair for old in accepted for pair in ((old, new), (new, old))]
            if any(
                outer and not is_tagged and inner != outer and inner.startswith(outer)
                for (outer, is_tagged), (inner, _) in pairs
            ):
                with pytest.raises(ValueError, match="owns_prefix=True"):
                    add(registry, new[0], hash_tag=new[1])
            else:
                add(registry, new[0], hash_tag=new[1])
                accepted.append(new)


def test_the_same_client_can_follow_the_advice_on_nested_prefixes(client):
    client.collection("order/")
    with pytest.raises(ValueError, match="owns_prefix=True to the collection 'order/'"):
        client.collection("order/archive/")
    orders = client.collection("order/", owns_prefix=True)
    client.collection("order/archive/").put("a", 1)
    assert [*orders.keys()] == ["archive/a"]


def test_the_remembered_prefixes_are_bounded_and_still_checked():
    registry = Registry()
    add(registry, "order/")
    for tenant in range(2 * _MAX_PREFIXES):
        add(registry, f"tenant/{tenant}/")
    assert len(registry._prefixes) == len(registry._exclusive) == _MAX_PREFIXES
    for prefix in ("order/archive/", "tenant/"):
        with pytest.raises(ValueError, match="owns_prefix"):
            add(registry, prefix)


@pytest.mark.parametrize("limit", [1, 100])
def test_the_pages_of_a_hash_tag_are_sorted_or_refused(client, limit):
    def pages(keyspace):
        log, cursor, values = client.collection("log/", int, keyspace=keyspace, hash_tag=True), "", []
        log.put_many({("acme", number): number for number in range(12)})
        while cursor is not None:
            items, cursor, _ = log.page(("acme",), limit=limit, cursor=cursor)
            values += (value for _, value in items)
        return values

    assert pages("default") == [*range(12)]
    with pytest.raises(BadRequest, match="--placement tags"):
        pages("newest")


def test_get_many_can_skip_the_values_that_do_not_fit(kvbus_cluster, caplog):
    client = kvbus_cluster.client(keyspace="typed")
    client.put_many({"n/a": "1", "n/b": "[]"}), client.add("n/set", "member")
    numbers = client.collection("n/", int)
    with pytest.raises(InvalidValue, match='on_invalid="skip"'):
        numbers.get_many(["a", "b"])
    with pytest.raises(WrongType):
        numbers.get_many(["a", "set"])
    assert numbers.get_many(["b", "a", "set", "missing"], on_invalid="skip") == [None, 1, None, None]
    assert caplog.text.count("skipped the key") == 2
    with pytest.raises(Unsupported, match="has no r"):
        numbers.get_many(["a"], on_invalid="skip", r=1)


def test_get_many_in_a_transaction_is_one_checked_batch(kvbus_cluster, client):
    numbers, seen = client.collection("n/", int, hash_tag=True), []
    keys = [("a", number) for number in range(40)]
    numbers.put_many(dict.fromkeys(keys[:-1], 1))

    def total(t):
        inside = numbers.within(t)
        inside.put(keys[0], 10)
        started_at = kvbus_cluster.now()
        seen.append(sum(filter(None, inside.get_many(keys))))
        assert kvbus_cluster.now() - started_at < 0.02
        if len(seen) == 1:
            kvbus_cluster.client().collection("n/", hash_tag=True).put(keys[-1], 100)

    client.transact(total)
    assert seen == [48, 148]
    for get_many in (lambda t: t.get_many("key"), lambda t: numbers.within(t).get_many(keys[0])):
        with pytest.raises(TypeError, match="list of keys"):
            client.transact(get_many)


@pytest.mark.asyncio
async def test_a_stored_null_does_not_look_like_a_deletion(kvbus_cluster):
    client = kvbus_cluster.async_client()
    settings = client.collection("config/")
    async with settings.changes() as batches:
        await anext(batches)
        await client.put("config/limit", "null")
        with pytest.raises(InvalidValue, match="null"):
            await anext(batch async for batch in batches if batch.changes)
    async with settings.watch() as changes:
        with pytest.raises(InvalidValue, match="null"):
            await anext(changes)
    async with settings.mirror() as mirror:
        assert mirror.copy() == {key: value async for key, value in settings} == {"limit": None}
