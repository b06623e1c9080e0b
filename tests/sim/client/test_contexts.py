"""The context of a CP reply holds its revision, so a write with it never replaces a value that it has not seen."""

import json
from itertools import count

import pytest

from kvbus import Client, Conflict, Siblings, TxnConflict, TypedValue, Unsupported
from tests.sim.support.feeds import HISTORY_MS
from tests.sim.support.switches import cluster, switch
from tests.unit.cli.simulated_commands import connect_commands, kvbus

CP = {"mode": "cp", "placement": "tags", "history_ms": HISTORY_MS}
pytestmark = pytest.mark.kvbus(
    mode="sim", nodes=1, keyspaces={"default": CP, "typed": {"mode": "cp", "typed": True}, "ap": {}}
)


def in_pipeline(client, method, *arguments, **options):
    with client.pipeline() as pipeline:
        ticket = getattr(pipeline, method)(*arguments, **options)
    return ticket.result()


def from_feed(client, key):
    with client.changes(key) as batches:
        next(batches)
        client.put(key, "1")
        return next(batch for batch in batches if batch.changes).changes[0].ctx


def from_conflict(client, key):
    with pytest.raises(TxnConflict) as conflict:
        client.txn(expect={key: 0}, delete=[key])
    return conflict.value.current[key.encode()].ctx


CONTEXTS = {
    "get": lambda client, key: client.get(key).ctx,
    "unpacked get": lambda client, key: [*client.get(key)][1],
    "get with options": lambda client, key: client.get(key, with_ttl=True, receipt=True).ctx,
    "get_many": lambda client, key: client.get_many([key, key])[0].ctx,
    "put": lambda client, key: client.put(key, "1").ctx,
    "put with options": lambda client, key: client.put(key, "1", receipt=True).ctx,
    "put_many": lambda client, key: client.put_many({key: "1", "{a}other": "1"})[0].ctx,
    "delete": lambda client, key: client.delete(key).ctx,
    "delete_many": lambda client, key: client.delete_many([key, "{a}other"])[0].ctx,
    "missing key": lambda client, key: (client.delete(key), client.get(key))[1].ctx,
    "modify": lambda client, key: client.modify(key, lambda _: "1").ctx,
    "txn": lambda client, key: client.txn(get=[key]).reads[0].ctx,
    "conflict": from_conflict,
    "scan": lambda client, key: next(iter(client.scan(key, with_rev=True))).ctx,
    "feed": from_feed,
}
WRITES = {
    "put": lambda client, key, ctx: client.put(key, "2", ctx=ctx),
    "delete": lambda client, key, ctx: client.delete(key, ctx=ctx),
    "put_many": lambda client, key, ctx: client.put_many([(key, "2", ctx), ("other", "2", None)]),
    "piped put": lambda client, key, ctx: in_pipeline(client, "put", key, "2", ctx=ctx),
    "piped delete": lambda client, key, ctx: in_pipeline(client, "delete", key, ctx=ctx),
    "collection": lambda client, key, ctx: client.collection("{a}/").put(key.removeprefix("{a}/"), 2, ctx=ctx),
}


@pytest.mark.parametrize("retry_writes", [False, True])
def test_a_write_with_a_context_succeeds_only_if_the_key_is_unchanged(kvbus_cluster, retry_writes):
    client, numbers = Client.from_url(kvbus_cluster.url(), retry_writes=retry_writes), count(100)
    for source, context_of in CONTEXTS.items():
        for name, write in WRITES.items():
            client.put(key := f"{{a}}/{next(numbers)}", "0")
            outdated = context_of(client, key)
            client.put(key, "3")
            with pytest.raises(Conflict):
                write(client, key, outdated)
            assert client.get(key).value == b"3", (source, name)
            write(client, key, context_of(client, key))
            assert client.get(key).value == (None if "delete" in name else b"2"), (source, name)


@pytest.mark.asyncio
async def test_the_asyncio_client_checks_a_context(kvbus_cluster):
    client = kvbus_cluster.async_client()
    # The get takes its value from the put before it.
    written, seen = client.put("a", "1"), client.get("a")
    ctx = (await seen).ctx
    assert (await written).ctx == ctx
    await client.put("a", "2", ctx=ctx)
    for write in (client.put("a", "3", ctx=ctx), client.delete("a", ctx=ctx)):
        with pytest.raises(Conflict):
            await write
    async with client.watch("a") as changes:
        change = await anext(changes)
    assert (change.value, change.ctx) == (b"2", (await client.get("a")).ctx)


@pytest.mark.parametrize("retry_writes", [False, True])
def test_the_context_of_a_put_is_outdated_by_a_later_put_of_its_batch(kvbus_cluster, retry_writes):
    client = Client.from_url(kvbus_cluster.url(), retry_writes=retry_writes)
    first, _ = client.put_many([("a", "1"), ("a", "2")])
    with pytest.raises(Conflict):
        client.put("a", "3", ctx=first.ctx)


def test_a_deletion_in_a_feed_has_the_context_of_a_missing_key(kvbus_cluster):
    client = kvbus_cluster.client()
    client.put("a", "1")
    with client.changes("a") as batches:
        next(batches)
        client.delete("a")
        (change,) = next(batch for batch in batches if batch.changes).changes
    assert change.ctx == client.get("a").ctx


def test_a_put_with_a_context_keeps_its_options_and_its_checks(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="typed")
    ctx = client.put("a", "1").ctx
    with pytest.raises(TypeError, match="value must be"):
        client.put("a", None, ctx=ctx)
    with pytest.raises(Unsupported, match="has no w"):
        client.put("a", "2", ctx=ctx, w=1)
    client.put("a", members := TypedValue(members=frozenset([b"x"])), ctx=ctx, ttl_ms=60_000)
    seen = client.get("a", any_type=True, with_ttl=True)
    assert (seen.typed_value, seen.ttl_ms > 0) == (members, True)
    client.delete("a", ctx=seen.ctx)
    assert not client.exists("a")


def test_only_siblings_with_a_context_advise_a_put(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="ap")
    client.put("a", "1", ctx=b""), client.put("a", "2", ctx=b"")
    for reply, advises_put in ((client.get("a"), True), (*client.scan("a", with_values=True), False)):
        with pytest.raises(Siblings) as siblings:
            _ = reply.value
        assert ("ctx=.ctx" in str(siblings.value)) == advises_put


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_context_from_before_a_switch_is_refused(mode):
    world = cluster(mode, values={b"a": b"1"})
    client = world.client()
    contexts = {key: client.get(key).ctx for key in ("a", "missing")}
    switch(world)
    for key, ctx in contexts.items():
        for name in ("put", "delete", "put_many"):
            with pytest.raises(Unsupported, match="read the key again"):
                WRITES[name](client, key, ctx)
    assert [reply.value for reply in client.get_many(contexts)] == [b"1", None]
    client.put("a", "2", ctx=client.get("a").ctx)
    assert client.get("a").values == [b"2"]


def test_commands_show_and_check_the_context(monkeypatch):
    connect_commands(cluster("cp", 1, values={b"a": b"1"}), monkeypatch)
    seen = json.loads(kvbus("get", "a", "--debug", "-o", "json"))
    assert (seen["clock"], seen["dots"]) == ([], [])
    assert seen["ctx"] in kvbus("get", "a", "--debug", "-o", "table")
    written = json.loads(kvbus("put", "a", "2", "--ctx", seen["ctx"], "-o", "json"))
    assert "revision" in kvbus("put", "a", "3", "--ctx", seen["ctx"], code=1)
    assert "revision" in kvbus("delete", "a", "--ctx", seen["ctx"], code=1)
    kvbus("delete", "a", "--ctx", written["ctx"])
    kvbus("get", "a", code=3)
