"""Each call of the clients gives a true answer or fails, in every mode and through every path of the state machine."""

import asyncio
from contextlib import suppress
from copy import deepcopy

import pytest

from kvbus import AsyncClient, Client, Conflict, InvalidValue, RequestTimeout, TooLarge, Unsupported, WrongType
from kvbus.client.api.batch_errors import raise_batch_error
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.testing import Verdict

pytestmark = pytest.mark.kvbus(
    mode="sim",
    keyspaces={"ap": {}, "cp": {"mode": "cp", "placement": "tags"}, "typed": {"mode": "cp", "typed": True}},
)
every_path = pytest.mark.parametrize(
    "options", [{"keyspace": "ap"}, {"keyspace": "cp"}, {"keyspace": "cp", "retry_writes": True}], ids=str
)
LARGE = "x" * 20_000


def connect(cluster, keyspace, retry_writes=False):
    return Client.from_url(cluster.url(keyspace=keyspace), retry_writes=retry_writes)


@every_path
@pytest.mark.parametrize("option", [{}, {"raise_on_error": None}, {"raise_on_error": True}], ids=str)
def test_a_batch_raises_with_the_result_of_every_key(kvbus_cluster, options, option):
    client = connect(kvbus_cluster, **options)
    with pytest.raises(TooLarge, match="other keys may have been written") as batch:
        client.put_many({"a": "1", "b": LARGE}, **option)
    with pytest.raises(TooLarge, match="1 of the batch's 2 operations") as piped, client.pipeline(**option) as pipeline:
        tickets = [pipeline.put("c", "1"), pipeline.put("d", LARGE)]
    for error in (batch.value, piped.value, deepcopy(batch.value)):
        assert [isinstance(each, TooLarge) for each in error.results] == [False, True]
        assert ("raise_on_error=False" in str(error)) == (option.get("raise_on_error") is None)
    assert tickets[0].result() is piped.value.results[0]
    assert [bool(each) for each in client.get_many([*"abcd"])] == [True, False, True, False]


def test_a_batch_raises_an_unknown_outcome_before_a_definite_error():
    operations = [Operation("put", RequestParams("ap", 1, ()), b"key") for _ in range(3)]
    for operation, error in zip(operations, [TooLarge("a"), RequestTimeout("b"), RequestTimeout("c")], strict=True):
        operation.settle(error)
    with pytest.raises(RequestTimeout, match=r"^b;"):
        raise_batch_error(operations, None)


@every_path
def test_the_reply_of_a_get_is_true_if_the_key_exists(kvbus_cluster, options):
    client = connect(kvbus_cluster, **options)
    client.put("empty", "")
    assert client.get("empty")
    assert not client.get("missing")


@every_path
def test_the_reply_of_a_deletion_is_no_condition(kvbus_cluster, options):
    client = connect(kvbus_cluster, **options)
    with client.pipeline() as batch:
        tickets = [batch.put("{t}a", "1"), batch.delete("{t}b")]
    assert tickets[0].result()
    replies = [client.delete("a"), *client.delete_many(["{t}c", "{t}d"]), tickets[1].result()]
    if options["keyspace"] == "cp":
        replies.append(client.cas("a", None, rev=client.put("a", "1").rev))
        assert all(reply.rev and "rev=" in repr(reply) for reply in replies)
    for reply in replies:
        with pytest.raises(TypeError, match="use pop"):
            bool(reply)


def test_the_reply_of_an_update_is_no_condition_and_that_of_its_key_is_true(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="typed")
    with pytest.raises(TypeError, match="added or removed"):
        bool(client.add("codes", "a"))
    assert client.get("codes", any_type=True)


@pytest.mark.parametrize("ok", [True, False, None])
def test_a_verdict_is_true_if_it_has_passed(ok):
    assert bool(Verdict(checker="any", ok=ok, reason="", judged=1)) is (ok is True)


@every_path
@pytest.mark.parametrize("ttl_ms", [None, 60_000])
def test_an_attribute_is_true_if_it_was_requested_and_raises_otherwise(kvbus_cluster, options, ttl_ms):
    client = connect(kvbus_cluster, **options)
    client.put_many({"{t}a": "1", "{t}b": "1"}, ttl_ms=ttl_ms)

    def reads(**given):
        return [
            client.get("{t}a", **given),
            *client.get_many(["{t}a", "{t}b"], **given),
            *client.scan(with_values=True, **given),
        ]

    for read in reads(with_ttl=True):
        assert [read.ttl_ms] == read.ttls_ms == [ttl_ms and pytest.approx(ttl_ms, abs=5000)]
    assert client.get("missing", with_ttl=True).ttl_ms is None
    entry = next(client.scan())
    unread = [(read, name, "with_ttl") for read in [*reads(), entry] for name in ("ttl_ms", "ttls_ms")]
    unread += [(entry, name, "with_values") for name in ("value", "values", "typed_value")]
    for read, name, option in [*unread, (entry, "rev", "with_rev")]:
        with pytest.raises(TypeError, match=option):
            getattr(read, name)
        assert read == tuple(read)
        assert "values=[" in repr(read)


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.asyncio
async def test_only_one_caller_pops_a_value(kvbus_cluster, retry_writes):
    clients = [
        AsyncClient.from_url(kvbus_cluster.url(f"n{at}", keyspace="cp"), retry_writes=retry_writes) for at in (1, 2, 3)
    ]
    for value in (b"", b"secret"):
        await clients[0].put("code", value, ttl_ms=60_000)
        popped = await asyncio.gather(*(client.pop("code") for client in clients for _ in range(20)))
        assert [each for each in popped if each is not None] == [value]
        assert not await clients[0].get("code")


@pytest.mark.asyncio
async def test_a_pop_takes_effect_in_the_order_of_the_calls(kvbus_cluster):
    client = kvbus_cluster.async_client(keyspace="cp")
    _, popped, _, read = await asyncio.gather(
        client.put("a", "1"), client.pop("a"), client.put("a", "2"), client.get("a")
    )
    assert (popped, read.value) == (b"1", b"2")


def test_a_pop_returns_the_value_that_it_has_deleted(kvbus_cluster):
    client, other = kvbus_cluster.client(keyspace="cp"), kvbus_cluster.client(keyspace="cp")
    client.put("a", "1")
    assert client.pop("a", check=lambda value: value == b"1" and other.put("a", "2")) == b"2"


@pytest.mark.asyncio
async def test_a_pop_deletes_nothing_that_it_cannot_return(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="typed")
    client.add("set", "a"), client.put("a", "1", keyspace="ap"), client.put_many({"n/bad": "{", "n/1": "1", "n/2": "0"})
    numbers, waited = client.collection("n/", int), kvbus_cluster.async_client(keyspace="typed").collection("n/", int)
    for key in ("a", "missing"):
        with pytest.raises(Unsupported, match="pop needs a CP keyspace"):
            client.pop(key, keyspace="ap")
    with pytest.raises(WrongType):
        client.pop("set")
    with pytest.raises(InvalidValue):
        numbers.pop("bad")
    with pytest.raises(InvalidValue):
        await waited.pop("bad")
    assert [client.exists("a", keyspace="ap"), client.exists("set"), client.exists("n/bad")] == [True] * 3
    assert [numbers.pop("1"), numbers.pop("1"), await waited.pop("2"), await waited.pop("2")] == [1, None, 0, None]


OWN_WRITES = {
    "put": lambda client: client.put("{t}a", "1"),
    "delete": lambda client: client.delete("{t}a"),
    "incr": lambda client: client.incr("{t}a"),
    "put_many": lambda client: client.put_many({"{t}a": "1"}),
    "modify": lambda client: client.modify("{t}a", lambda _: "1"),
    "txn": lambda client: client.txn(put={"{t}c": "1", "{t}a": "1"}),
    "transact": lambda client: client.transact(lambda t: t.put("{t}a", "1")),
}


@pytest.mark.parametrize("write", OWN_WRITES.values(), ids=OWN_WRITES)
@pytest.mark.asyncio
async def test_a_function_that_conflicts_with_its_own_write_runs_once(kvbus_cluster, write):
    client, waited, runs = kvbus_cluster.client(keyspace="cp"), kvbus_cluster.async_client(keyspace="cp"), []

    def blocking(t):
        t.get("{t}a"), runs.append(write(client)), t.put("{t}b", "1")

    async def concurrent(t):
        await t.get("{t}a")
        runs.append(await asyncio.gather(write(waited)))
        t.put("{t}b", "1")

    for call in (
        lambda: client.transact(blocking),
        lambda: client.modify("{t}a", lambda _: runs.append(write(client)) or "2"),
    ):
        client.put("{t}a", "0")
        with pytest.raises(RuntimeError, match=r"b'\{t\}a' through the client"):
            call()
    client.put("{t}a", "0")
    with pytest.raises(RuntimeError, match="conflicts with itself"):
        await waited.transact(concurrent)
    assert (len(runs), client.exists("{t}b")) == (3, False)


@pytest.mark.asyncio
async def test_other_writes_stay_ordinary_conflicts(kvbus_cluster):
    client, other = kvbus_cluster.async_client(keyspace="cp"), kvbus_cluster.async_client(keyspace="cp")
    seen, has_read = [], asyncio.Event()

    async def rival():
        await has_read.wait()
        await client.put("{t}a", "task")

    async def function(t):
        if not seen:
            await client.put("{t}a", "before the read")
        seen.append(await t.get("{t}a"))
        await client.touch("{t}a", 60_000), await client.put("{t}a", "1", keyspace="ap"), await client.incr("{t}unread")
        with suppress(Conflict):
            await client.cas("{t}a", "refused", rev=0)
        if len(seen) == 1:
            has_read.set()
            await task
        elif len(seen) == 2:
            await other.put("{t}a", "client")
        t.put("{t}b", "1")

    task = asyncio.create_task(rival())
    await client.transact(function)
    assert seen == [b"before the read", b"task", b"client"]


def test_an_empty_keyspace_name_is_refused(kvbus_cluster):
    client = kvbus_cluster.client()
    for call in (client.get, client.delete_prefix, client.scan, client.collection, client.pop):
        with pytest.raises(ValueError, match="keyspace is empty"):
            call("a/", keyspace="")


@pytest.mark.parametrize("prefix", ["order", "tenant1", "order_", "größé"])
def test_a_prefix_without_a_separator_never_includes_another_collection(kvbus_cluster, prefix):
    client = kvbus_cluster.client(keyspace="cp")
    client.put(f"{prefix}0/17", "1")
    with pytest.raises(ValueError, match="owns_prefix=True"):
        client.collection(prefix)
    tagged = client.collection(prefix, hash_tag=True)
    tagged.put(("acme", 1), 2)
    assert (list(tagged.keys()), tagged.count(), tagged.clear()) == ([("acme", 1)], 1, 1)
    assert list(client.collection(prefix, owns_prefix=True).keys()) == ["0/17"]


@pytest.mark.parametrize("is_partitioned", [False, True])
@pytest.mark.asyncio
async def test_every_listing_shows_whether_it_is_degraded(kvbus_cluster, is_partitioned):
    events = kvbus_cluster.client("n1", keyspace="ap").collection("event/", int)
    waited = kvbus_cluster.async_client("n1", keyspace="ap").collection("event/", int)
    events.put("a", 1, w=3)
    if is_partitioned:
        kvbus_cluster.partition("n1 | n2,n3")
        await asyncio.sleep(3)
    blocking, concurrent = [events.items(), events.keys()], [waited.items(), waited.keys()]
    assert [len([*each]) for each in blocking] == [len([_ async for _ in each]) for each in concurrent] == [1, 1]
    results = [*blocking, *concurrent, events.count(), await waited.count(), events.page()]
    assert {each.degraded for each in results} == {is_partitioned}


def test_a_count_is_accepted_as_a_number(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="cp")
    numbers = client.collection("n/", int)
    numbers.put("a", 1)
    count = numbers.count()
    assert (client.incr("total", count), len(numbers.page(limit=count).items), len([*client.scan(limit=count)])) == (
        1,
        1,
        1,
    )
    numbers.put("b", count), client.collection("json/").put("b", {"count": count})
    assert (numbers.get("b"), deepcopy(count)) == (1, 1)
