"""Every operation of both clients works in every network layout, and watches share their client's sockets."""

import asyncio
import inspect
import os
from collections.abc import AsyncIterator
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from threading import Thread

import pytest

from kvbus import AsyncClient, Client
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift
from tests.live.local_cluster import DIE_WITH_PARENT, unstarted_cluster
from tests.live.polling import poll

SETTINGS = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\nhistory_ms = 600_000\n'
SETTINGS += '[keyspaces.shop]\nmode = "ap"\ntyped = true\n'
LIFECYCLE = {"from_url", "close"}


async def done(result):
    """Return the result of a call of either client."""
    return await result if inspect.isawaitable(result) else result


async def following(entries):
    return await anext(entries) if isinstance(entries, AsyncIterator) else next(entries)


async def following_key(changes):
    """Skip the heartbeats. A watch yields one whenever it has caught up, and so also after it has left a busy node."""
    while (change := await following(changes)).key is None:
        pass
    return change.key.decode()


async def check_put_and_get(client, key):
    await done(client.put(key, "v"))
    assert (await done(client.get(key))).value == b"v"


async def check_delete(client, key):
    await done(client.put(key, "v"))
    await done(client.delete(key))
    assert (await done(client.get(key))).value is None


async def check_exists(client, key):
    assert await done(client.exists(key)) is False
    await done(client.put(key, "v"))
    assert await done(client.exists(key)) is True


async def check_delete_prefix(client, key):
    await done(client.put_many({key: "v", key + b"child": "v"}, raise_on_error=True))
    assert await done(client.delete_prefix(key)) == 2
    assert [reply.value for reply in await done(client.get_many([key, key + b"child"]))] == [None, None]


async def check_cas(client, key):
    reply = await done(client.cas(key, "v", rev=0, keyspace="bank"))
    assert (await done(client.get(key, keyspace="bank"))).rev == reply.rev


async def check_incr(client, key):
    assert await done(client.incr(key, 3, keyspace="bank")) == 3


async def check_txn(client, key):
    reply = await done(client.txn(expect={key: 0}, put={key: "v"}, keyspace="bank"))
    assert (await done(client.get(key, keyspace="bank"))).rev == reply.rev


async def check_transact(client, key):
    async def write_async(transaction):
        transaction.put(key, "v")

    write = write_async if isinstance(client, AsyncClient) else lambda transaction: transaction.put(key, "v")
    await done(client.transact(write, keyspace="bank"))
    assert (await done(client.get(key, keyspace="bank"))).value == b"v"


async def check_batches(client, key):
    await done(client.put_many({key: "v"}, raise_on_error=True))
    assert (await done(client.get_many([key])))[0].value == b"v"
    await done(client.delete_many([key], raise_on_error=True))
    assert (await done(client.get_many([key])))[0].value is None


async def check_modify(client, key):
    await done(client.modify(key, lambda values: b"%d" % len(values)))
    assert (await done(client.get(key))).value == b"0"


async def check_collection(client, key):
    numbers = client.collection(f"{key.hex()}/", int)
    await done(numbers.put("a", 1))
    assert await done(numbers.get("a")) == 1
    assert (await done(numbers.page())).items == [("a", 1)]


async def check_touch(client, key):
    await done(client.put(key, "v"))
    assert await done(client.touch(key, 60_000)) is True


async def check_pop(client, key):
    await done(client.put(key, "v", keyspace="bank"))
    assert [await done(client.pop(key, keyspace="bank")) for _ in range(2)] == [b"v", None]


async def check_scan(client, key):
    await done(client.put(key, "v"))
    assert (await following(client.scan(key))).key == key
    page = await done(client.scan_page(key))
    while not page.entries and page.cursor is not None:
        page = await done(client.scan_page(key, cursor=page.cursor))
    assert [entry.key for entry in page.entries] == [key]


async def check_set(client, key):
    await done(client.add(key, "a", "b", keyspace="shop"))
    await done(client.remove(key, "a", keyspace="shop"))
    assert await done(client.members(key, keyspace="shop")) == {b"b"}


async def check_map(client, key):
    await done(client.set_fields(key, {"city": "Oslo"}, keyspace="shop"))
    assert await done(client.fields(key, keyspace="shop")) == {b"city": b"Oslo"}


async def check_pipeline(client, key):
    with client.pipeline() as pipeline:
        pipeline.put(key, "v")
    assert client.get(key).value == b"v"


async def check_watch(client, key):
    for keyspace in ("default", "bank"):
        await done(client.put(key, "old", keyspace=keyspace))
        changes = client.watch(key, keyspace=keyspace, beat_s=5)
        assert (await following(changes))[:2] == (key, [b"old"])
        assert (await following(changes)).key is None
        await done(client.put(key, "new", keyspace=keyspace))
        assert (await following(changes))[:2] == (key, [b"new"])


async def check_changes(client, key):
    batches = client.changes(key, keyspace="bank")
    assert not (await following(batches)).changes
    await done(client.put(key, "v", keyspace="bank"))
    while not (changes := (await following(batches)).changes):
        pass
    assert [(change.key, change.value) for change in changes] == [(key, b"v")]


async def check_lock(client, key):
    lock = client.lock(key, ttl_ms=30_000, keyspace="bank")
    await done(lock.acquire())
    assert (await done(client.get(key, keyspace="bank"))).values
    await done(lock.release())
    assert not (await done(client.get(key, keyspace="bank"))).values


async def check_semaphore(client, key):
    permit = client.semaphore(key, 1, ttl_ms=30_000, keyspace="bank")
    await done(permit.acquire())
    assert await done(client.exists(key + b"/0", keyspace="bank"))
    await done(permit.release())
    assert not await done(client.exists(key + b"/0", keyspace="bank"))


async def check_index(client, key):
    records = client.collection("indexed/", keyspace="bank")
    by_name = records.index("text:name")
    await done(by_name.create())
    await done(records.put(key.hex(), {"name": key.hex()}))
    assert (await done(by_name.page((key.hex(),)))).items == [(key.hex(), {"name": key.hex()})]


async def check_queue(client, key):
    jobs = client.queue("job/", str, keyspace="bank")
    await done(jobs.put(key.hex()))
    job = await done(jobs.claim(wait_ms=30_000))
    assert job.value == key.hex()
    await done(job.ack())


async def check_node_requests(client, _):
    assert await done(client.ping()) is None
    assert "bank" in (await done(client.hello()))["keyspaces"]
    assert (await done(client.topology()))["owners"]
    assert "topology_epoch" in await done(client.stats())
    assert "stats" in await done(client.admin("flush"))


CHECKS = {
    **dict.fromkeys(("put", "get"), check_put_and_get),
    "delete": check_delete,
    "exists": check_exists,
    "delete_prefix": check_delete_prefix,
    "cas": check_cas,
    "incr": check_incr,
    "txn": check_txn,
    "transact": check_transact,
    **dict.fromkeys(("put_many", "get_many", "delete_many"), check_batches),
    "modify": check_modify,
    "collection": check_collection,
    "touch": check_touch,
    "pop": check_pop,
    **dict.fromkeys(("scan", "scan_page"), check_scan),
    **dict.fromkeys(("add", "remove", "members"), check_set),
    **dict.fromkeys(("set_fields", "fields"), check_map),
    "pipeline": check_pipeline,
    "watch": check_watch,
    "changes": check_changes,
    "lock": check_lock,
    "semaphore": check_semaphore,
    "index_page": check_index,
    "queue": check_queue,
    **dict.fromkeys(("ping", "hello", "topology", "stats", "admin"), check_node_requests),
}
"""The check of each public method. A check receives either client and a key that nothing else uses."""


def operations(kind):
    return sorted({name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")} - LIFECYCLE)


def test_every_public_method_has_a_check():
    assert {*operations(Client), *operations(AsyncClient)} == CHECKS.keys()


@contextmanager
def started(folder, layout):
    """Start the nodes of a layout. With four nodes, the first one lacks a replica of some keys."""
    is_lone = layout == "lone node on 0.0.0.0"
    with unstarted_cluster(
        folder, nodes=1 if is_lone else 4, settings=SETTINGS + "[security]\ninsecure = true\n" * is_lone
    ) as nodes:
        for node in nodes.nodes.values():
            text = Path(node.config).read_text(encoding="utf-8")
            if is_lone:
                text = text.replace(node.client, node.client.replace("127.0.0.1", "0.0.0.0"))
            elif layout == "tunnel":
                # The members advertise ports of their own blocks on which nothing listens.
                for member in nodes.nodes.values():
                    host, _, port = member.client.rpartition(":")
                    text = text.replace(member.client, f"{host}:{int(port) + 5}")
                host, _, port = node.client.rpartition(":")
                head, listen, rest = text.partition("[listen]")
                text = head + listen + rest.replace(f"{host}:{int(port) + 5}", node.client, 1)
            Path(node.config).write_text(text, encoding="utf-8")
        nodes.start_within(dict.fromkeys(nodes.names, DIE_WITH_PARENT))
        yield nodes


def keys_elsewhere(topology):
    """Yield keys of which the first node has no replica in either keyspace, if there are other nodes."""
    owners = topology["owners"]
    shift, run = partition_shift(len(owners)), len(owners) // topology.get("raft_groups", {}).get("bank", len(owners))
    for key in (b"%d/" % number for number in count()):
        ap, cp = (partition_of(key_hash(keyspace, key), shift) for keyspace in ("default", "bank"))
        if len(topology["nodes"]) == 1 or 0 not in (*owners[ap], *owners[cp - cp % run]):
            yield key


@pytest.mark.parametrize("layout", ["all nodes reachable", "tunnel", "lone node on 0.0.0.0", "first node gone"])
def test_every_operation_works_in_every_layout(tmp_path, layout):
    async def main(nodes):
        address = nodes.node("n1").client
        with Client(address, deadline_ms=20_000) as blocking:
            async with AsyncClient(address, deadline_ms=20_000) as awaiting:
                for client in (blocking, awaiting):
                    await done(client.put("ready", "1", keyspace="bank"))
                keys = keys_elsewhere(await awaiting.topology())
                if layout == "first node gone":
                    # A cluster's first index needs all members.
                    await check_index(blocking, next(keys))
                    nodes.terminate("n1")
                    await asyncio.sleep(0.1)
                for client in (blocking, awaiting):
                    for check in dict.fromkeys(CHECKS[name] for name in operations(type(client))):
                        await check(client, next(keys))
                    if layout == "tunnel":
                        assert [*client._machine.connected_members()] == ["n1"]

    with started(tmp_path, layout) as nodes:
        asyncio.run(main(nodes))


def open_files():
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_thousand_watches_use_no_more_sockets_than_one(unharmed_cluster, kind):
    prefixes = [f"{kind.__name__}/{number}/" for number in range(1000)]

    async def main():
        client = kind(unharmed_cluster.addresses, deadline_ms=30_000)
        watches = [client.watch(prefixes[0], beat_s=600)]
        assert (await following(watches[0])).key is None
        with_one = open_files()
        watches += [client.watch(prefix, beat_s=600) for prefix in prefixes[1:]]
        for changes in watches[1:]:
            assert (await following(changes)).key is None
        await done(client.put_many(dict.fromkeys(prefixes, "v"), raise_on_error=True))
        assert [await following_key(changes) for changes in watches] == prefixes
        assert open_files() <= with_one
        await done(client.close())

    asyncio.run(main())


@pytest.mark.parametrize("closed", ["watch", "client"])
def test_idle_blocking_watch_lets_other_threads_work_and_ends_when_closed(unharmed_cluster, closed):
    with Client(unharmed_cluster.addresses) as client:
        changes, seen = client.watch(f"idle/{closed}", initial=False, beat_s=600), []
        client.put(f"idle/{closed}", "v")
        thread = Thread(target=lambda: seen.extend(change.key for change in changes), daemon=True)
        thread.start()
        for number in range(100):
            client.put("busy", str(number))
        poll(lambda: len(seen) >= 2, seconds=10, pause_seconds=0.01)
        (changes if closed == "watch" else client).close()
        thread.join(10)
        assert not thread.is_alive()
        assert seen == [None, f"idle/{closed}".encode()]
        assert [*islice(changes, 1)] == []


@pytest.mark.parametrize("closed", ["watch", "client"])
def test_async_watch_covers_the_next_write_and_ends_when_closed(unharmed_cluster, closed):
    async def main():
        async with AsyncClient(unharmed_cluster.addresses) as client:
            changes = client.watch(f"next/{closed}", initial=False, beat_s=600)
            await client.put(f"next/{closed}", "v")
            assert [(await anext(changes)).value for _ in range(2)] == [None, b"v"]
            waiting = asyncio.create_task(anext(changes))
            await asyncio.sleep(0)
            await (changes.aclose() if closed == "watch" else client.close())
            with pytest.raises(StopAsyncIteration):
                await waiting

    asyncio.run(asyncio.wait_for(main(), 20))
