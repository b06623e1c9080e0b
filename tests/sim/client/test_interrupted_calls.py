"""A call or an iterator that was cancelled or has timed out leaves its client usable, and no iterator ends early.

Each seed interrupts every kind of call at random moments. The oracle is the same call without an interruption.
"""

import asyncio
from contextlib import contextmanager, suppress
from inspect import getmembers, iscoroutinefunction
from itertools import count
from random import Random
from typing import Annotated

import pytest
from pydantic import AfterValidator

from kvbus import (
    AsyncClient,
    AsyncCollection,
    AsyncFailedJob,
    AsyncIndex,
    AsyncJob,
    AsyncQueue,
    BadRequest,
    Conflict,
    InvalidValue,
    LockTimeout,
    NoQuorum,
    Overloaded,
    RequestTimeout,
    Siblings,
    UnknownKeyspace,
    Unreachable,
)
from kvbus.client.collection.view import ChangeDecoder
from kvbus.client.sync.collection import ItemChanges
from kvbus.client.sync.watch import Changes

KEYSPACES = {
    "default": {"mode": "cp", "placement": "tags", "history_ms": 3_600_000},
    "typed": {"mode": "cp", "typed": True},
    "siblings": {},
    "newest": {"conflicts": "newest"},
}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)
seeded = pytest.mark.parametrize("rng", range(2), indirect=True)

DEADLINE_MS = 300
NEW_KEYS = count()
OUTAGE_ERRORS = (RequestTimeout, Unreachable, NoQuorum, Overloaded, Conflict, LockTimeout)
# A listing fetches 1,000 keys at a time.
NUMBERS = {f"{number:04}": number for number in range(1100)}


@pytest.fixture
def rng(request):
    return Random(request.param)


def numbers(client):
    return client.collection("n/", int)


def by_rank(client):
    return client.collection("r/").index("number:rank")


@pytest.fixture
def _indexed(kvbus_cluster):
    """Fill the index, which the calls use. The ranks of half of its records are misfits."""
    with kvbus_cluster.client() as client:
        by_rank(client).create()
        records = {key: {"rank": -number if number % 2 else [number]} for key, number in NUMBERS.items()}
        client.collection("r/").put_many(records)
        jobs(client).stats()


def jobs(client):
    return client.queue("job/", int, max_attempts=1)


async def run_job(client, key):
    """Use every call of a job. The other call of the test may take it first."""
    await (queue := jobs(client)).put(1, tag=key)
    if job := await queue.claim():
        async with job:
            await job.extend()
            await client.transact(job.ack)


async def fail_job(client, key):
    await (queue := jobs(client)).put(1, tag=key)
    if job := await queue.claim():
        await job.retry()
    async for failed in queue.failed():
        await failed.requeue()
        await failed.delete()
    if job := await queue.claim():
        await job.ack()


async def transact(client, key):
    async def append(t):
        t.put(key, (await t.get(key) or b"") + b"1")

    await client.transact(append)


async def hold(lock):
    async with lock:
        await asyncio.sleep(0.001)


async def enter(context):
    async with context:
        pass


async def cas(client, key):
    await client.cas(key, "1", rev=(await client.get(key)).rev)


def lock_options():
    # An interrupted request can still take the key, which then has to expire.
    return {"ttl_ms": 500, "timeout_ms": 2000}


ASYNC_CALLS = {
    "transact": transact,
    "cas": cas,
    "queue": run_job,
    "queue.failed": fail_job,
    "lock": lambda client, key: hold(client.lock(key, **lock_options())),
    "semaphore": lambda client, key: hold(client.semaphore(key, 1, **lock_options())),
    "watch": lambda client, key: enter(client.watch(key)),
    "changes": lambda client, key: enter(client.changes(key)),
    "index.create": lambda client, key: client.collection("r/").index("text:other").create(),
    "collection": lambda client, key: enter(client.collection(f"{key}/", int).mirror()),
}
BLOCKING_CALLS = {
    "transact": lambda client, key: client.transact(lambda t: t.put(key, (t.get(key) or b"") + b"1")),
    "cas": lambda client, key: client.cas(key, "1", rev=client.get(key).rev),
}
SHARED_CALLS = {
    "put": lambda client, key: client.put(key, "1"),
    "put_yielding": lambda client, key: client.put_yielding(f"{key}/{next(NEW_KEYS)}", "1", keyspace="newest"),
    "get": lambda client, key: client.get(key),
    "exists": lambda client, key: client.exists(key),
    "delete": lambda client, key: client.delete(key),
    "incr": lambda client, key: client.incr(key),
    "add": lambda client, key: client.add(key, "a", keyspace="typed"),
    "remove": lambda client, key: client.remove(key, "a", keyspace="typed"),
    "members": lambda client, key: client.members(key, keyspace="typed"),
    "set_fields": lambda client, key: client.set_fields(key, {"a": "1"}, keyspace="typed"),
    "fields": lambda client, key: client.fields(key, keyspace="typed"),
    "txn": lambda client, key: client.txn(get=[key], put={key: "1"}),
    "put_many": lambda client, key: client.put_many({key: "1", f"{key}2": "2"}),
    "get_many": lambda client, key: client.get_many([key, f"{key}2"]),
    "delete_many": lambda client, key: client.delete_many([key, f"{key}2"]),
    "delete_prefix": lambda client, key: client.delete_prefix(key),
    "modify": lambda client, key: client.modify(key, lambda values: "1"),
    "pop": lambda client, key: client.pop(key),
    "touch": lambda client, key: client.touch(key, 60_000),
    "scan_page": lambda client, key: client.scan_page(key, with_rev=True),
    "ping": lambda client, key: client.ping(),
    "hello": lambda client, key: client.hello(),
    "topology": lambda client, key: client.topology(),
    "stats": lambda client, key: client.stats(),
    "admin": lambda client, key: client.admin("slowlog"),
    "collection.modify": lambda client, key: client.collection(f"{key}/", int).modify("k", lambda old: 1),
    "collection.page": lambda client, key: client.collection(f"{key}/", int).page(),
    "index_page": lambda client, key: client.index_page(by_rank(client).id, "r/"),
    "queue.put": lambda client, key: jobs(client).put(1, delay_ms=3_600_000),
    "queue.claim": lambda client, key: jobs(client).claim(),
    "queue.cancel": lambda client, key: jobs(client).cancel("unknown"),
    "queue.stats": lambda client, key: jobs(client).stats(),
    "index.page": lambda client, key: by_rank(client).page(),
    "index.count": lambda client, key: by_rank(client).count(),
    "index.drop": lambda client, key: client.collection("r/").index("text:other").drop(),
    "collection.clear": lambda client, key: client.collection(f"{key}/", int).clear(),
}
LISTINGS = {
    "scan": lambda client: client.scan("n/00", with_values=True, page_keys=7),
    "scan with revisions": lambda client: client.scan("n/00", with_rev=True, page_keys=7, limit=60),
    "items": lambda client: numbers(client).items(),
    "keys": lambda client: numbers(client).keys(limit=1050),
    "index.items": lambda client: by_rank(client).items(reverse=True),
    "index.misfits": lambda client: by_rank(client).misfits(),
}


@contextmanager
def outage(cluster):
    """Stall the node, so that calls reach their deadlines. Yield a list that gets the error of the block."""
    errors, fault = [], cluster.hang("n1")
    try:
        yield errors
    except OUTAGE_ERRORS as error:
        errors.append(error)
    finally:
        fault.end()


async def tolerate_outage(call):
    with suppress(*OUTAGE_ERRORS):
        await call()


async def interrupt(cluster, rng, call):
    """Interrupt ``call`` in a random way. Return its result in a list, which is empty if the call has not finished."""
    task = asyncio.ensure_future(call())
    match rng.choice(["cancel", "cancel", "timeout", "timeout", "outage"]):
        case "cancel":
            for _ in range(rng.randrange(6)):
                await asyncio.sleep(0)
            task.cancel()
        case "timeout":
            asyncio.get_running_loop().call_later(10 ** rng.uniform(-4, -2), task.cancel)
        case "outage":
            await asyncio.sleep(rng.choice([0, 10 ** rng.uniform(-4, -2.5)]))
            with outage(cluster):
                await asyncio.wait([task], timeout=2 * DEADLINE_MS / 1000)
            if not task.done():
                task.cancel()
    with suppress(asyncio.CancelledError, *OUTAGE_ERRORS):
        return [await task]
    return []


async def interrupted_steps(cluster, rng, iterator):
    """Yield the items of an iterator, whose steps are interrupted often if they have to wait."""

    async def step():
        return await anext(iterator, None)

    while True:
        # An eager task that is done has not waited, so there was nothing to interrupt.
        task = asyncio.Task(step(), loop=asyncio.get_running_loop(), eager_start=True)
        for item in (
            [await task] if task.done() or rng.random() < 0.2 else await interrupt(cluster, rng, lambda t=task: t)
        ):
            if item is None:
                return
            yield item


def test_every_method_of_the_client_is_covered():
    methods = {name for name in dir(AsyncClient) if callable(getattr(AsyncClient, name)) and name[0] != "_"}
    assert methods - {*ASYNC_CALLS, *SHARED_CALLS, *LISTINGS} == {"from_url", "close"}


@pytest.mark.parametrize("owner", [AsyncClient, AsyncCollection, AsyncIndex, AsyncQueue, AsyncJob, AsyncFailedJob])
def test_every_awaitable_method_is_a_coroutine_function(owner):
    """Frameworks such as Starlette call any other function in a thread, in which it finds no event loop."""
    methods = {name: each for name, each in getmembers(owner, callable) if name[0] != "_" and name != "from_url"}
    unmarked = {name for name, each in methods.items() if not iscoroutinefunction(each)}
    iterators = {"scan", "items", "keys", "watch", "changes", "misfits", "consume", "failed"}
    conversions = {"hash_tag", "encode_key", "decode_key"}
    assert unmarked - iterators - conversions <= {
        "collection",
        "lock",
        "semaphore",
        "mirror",
        "within",
        "index",
        "queue",
    }


@seeded
@pytest.mark.asyncio
@pytest.mark.usefixtures("_indexed")
async def test_asyncio_client_works_after_every_interrupted_call(kvbus_cluster, rng):
    calls = [*(ASYNC_CALLS | SHARED_CALLS).items()]
    async with kvbus_cluster.async_client(deadline_ms=DEADLINE_MS) as client:
        for name, call in rng.sample(calls, len(calls)):

            def start(call=call, key=f"{{{name}}}"):
                return call(client, key)

            for _ in range(3):
                # The other call makes this one wait for a turn, a lock or an earlier operation on the key.
                other = asyncio.ensure_future(tolerate_outage(start))
                await interrupt(kvbus_cluster, rng, start)
                await other
            await asyncio.sleep(0.1)
            async with asyncio.timeout(3):
                await start()
        await asyncio.sleep(2)
        assert asyncio.all_tasks() == {asyncio.current_task()}


@seeded
@pytest.mark.usefixtures("_indexed")
def test_blocking_client_works_after_every_call_that_has_timed_out(kvbus_cluster, rng):
    calls = [*(BLOCKING_CALLS | SHARED_CALLS).items()]
    with kvbus_cluster.client(deadline_ms=DEADLINE_MS) as client:
        for name, call in rng.sample(calls, len(calls)):
            with outage(kvbus_cluster) as errors:
                call(client, f"{{{name}}}")
            assert errors, name
            kvbus_cluster.sleep(0.1)
            call(client, f"{{{name}}}")


@seeded
@pytest.mark.asyncio
@pytest.mark.usefixtures("_indexed")
async def test_asyncio_listings_continue_after_interruptions(kvbus_cluster, rng):
    async with kvbus_cluster.async_client(deadline_ms=DEADLINE_MS) as client:
        await numbers(client).put_many(NUMBERS, deadline_ms=5000)
        for name, listing in LISTINGS.items():
            expected = [each async for each in listing(client)]
            assert [each async for each in interrupted_steps(kvbus_cluster, rng, listing(client))] == expected, name


@seeded
@pytest.mark.usefixtures("_indexed")
def test_blocking_listings_continue_after_timeouts(kvbus_cluster, rng):
    with kvbus_cluster.client(deadline_ms=DEADLINE_MS) as client:
        numbers(client).put_many(NUMBERS, deadline_ms=5000)
        for name, listing in LISTINGS.items():
            expected, iterator, found = list(listing(client)), listing(client), []
            for stop in sorted(rng.sample(range(len(expected)), 3)):
                while len(found) < stop:
                    found.append(next(iterator))
                with outage(kvbus_cluster):
                    found += iterator
                kvbus_cluster.sleep(0.1)
            assert [*found, *iterator] == expected, name


@pytest.mark.asyncio
async def test_two_tasks_cannot_fetch_the_same_page(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        await client.put("k", "v")
        entries = client.scan()
        first, second = await asyncio.gather(anext(entries), anext(entries), return_exceptions=True)
        assert (first.key, type(second), await anext(entries, None)) == (b"k", RuntimeError, None)


@seeded
@pytest.mark.parametrize("kind", ["watch", "changes"])
@pytest.mark.asyncio
async def test_watches_and_feeds_miss_nothing_after_interruptions(kvbus_cluster, rng, kind):
    written = dict([*NUMBERS.items()][:12])

    async def write():
        async with AsyncClient.from_url(kvbus_cluster.url(), retry_writes=True, deadline_ms=60_000) as writer:
            for key, number in written.items():
                await numbers(writer).put(key, number)

    async with kvbus_cluster.async_client() as client, getattr(numbers(client), kind)() as source:
        writing, seen = asyncio.create_task(write()), []
        async with asyncio.timeout(120):
            async for event in interrupted_steps(kvbus_cluster, rng, source):
                changes = event.changes if kind == "changes" else [event]
                seen += [(each.key, each.value) for each in changes if each.key is not None]
                if len(seen) == len(written):
                    break
        await writing
    assert sorted(seen) == [*written.items()]


@pytest.mark.parametrize(
    "open_iterator",
    [
        *LISTINGS.values(),
        AsyncClient.watch,
        AsyncClient.changes,
        lambda c: numbers(c).watch(),
        lambda c: numbers(c).changes(),
    ],
)
@pytest.mark.asyncio
async def test_lasting_error_is_raised_until_the_iterator_is_closed(kvbus_cluster, open_iterator):
    async with kvbus_cluster.async_client(keyspace="missing") as client:
        iterator = open_iterator(client)
        for _ in range(3):
            with pytest.raises(UnknownKeyspace):
                await anext(iterator)
        await iterator.aclose()
        assert await anext(iterator, None) is None


@pytest.mark.asyncio
async def test_feed_keeps_raising_at_an_invalid_value(kvbus_cluster):
    async with kvbus_cluster.async_client() as client, numbers(client).changes() as batches:
        await anext(batches)
        await client.put("n/bad", "text")
        for _ in range(3):
            with pytest.raises(InvalidValue):
                async for _ in batches:
                    pass
    assert await anext(batches, None) is None


def test_listing_continues_after_siblings(kvbus_cluster):
    with kvbus_cluster.client(keyspace="siblings") as client:
        client.put_many([(key, value, b"") for key in ("n/a", "n/b") for value in "12"])
        items = numbers(client).items()
        for _ in range(2):
            with pytest.raises(Siblings):
                next(items)
        assert next(items, None) is None


@pytest.mark.asyncio
async def test_blocking_watch_continues_after_siblings(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="siblings") as client:
        await client.put_many([("n/a", value, b"") for value in "12"])
        async with client.watch("n/") as source:
            await asyncio.sleep(1)
            await client.put("n/a", "3")
            await asyncio.sleep(1)
            # A blocking client cannot watch a simulated cluster, so its iterator reads the changes of this watch.
            changes = ItemChanges(Changes(source.state, pytest.fail), ChangeDecoder(numbers(client)._view, (), "raise"))
            with pytest.raises(Siblings):
                next(changes)
            assert next(change for change in changes if change.key) == ("a", 3)


@pytest.mark.asyncio
async def test_watch_skips_no_change_when_merge_raises(kvbus_cluster):
    def merge(values):
        if failures:
            raise failures.pop()
        return max(values)

    failures = [ZeroDivisionError]
    async with kvbus_cluster.async_client(keyspace="siblings") as client:
        await client.put_many([("n/a", value, b"") for value in "12"])
        async with client.collection("n/", int, merge=merge).watch() as changes:
            with pytest.raises(ZeroDivisionError):
                await anext(changes)
            assert (await anext(changes))[:2] == ("a", 2)


def test_listing_that_is_not_sorted_keeps_raising(kvbus_cluster):
    with kvbus_cluster.client(keyspace="typed") as client:
        orders = client.collection("order/", int, hash_tag=True)
        orders.put_many({("acme", number): number for number in range(30)})
        keys = orders.keys(("acme",), limit=20)
        for _ in range(31):
            with pytest.raises(BadRequest, match="has placement keys"):
                list(keys)


def test_keyboard_interrupt_during_decoding_skips_no_value(kvbus_cluster):
    def validate(number):
        if number in interrupts:
            interrupts.remove(number)
            raise KeyboardInterrupt
        return number

    interrupts = []
    with kvbus_cluster.client() as client:
        orders = client.collection("order/", Annotated[int, AfterValidator(validate)], hash_tag=True)
        orders.put_many({("acme", number): number for number in range(3)})
        # A page with another program's key is decoded row by row.
        client.put("order/{acme}#x y", "3")
        items = orders.items(("acme",))
        interrupts += [0, 1, 2]
        for number in range(3):
            with pytest.raises(KeyboardInterrupt):
                next(items)
            assert next(items).value == number
