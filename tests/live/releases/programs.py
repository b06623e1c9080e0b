"""Concurrent programs that must have the same outcomes, order and speed in every release.

Like the table, this file is a program, because it must import the kvbus of another release. It is run as
``python programs.py OUTPUT`` with that release on ``PYTHONPATH``, and writes each row's result to ``OUTPUT`` as JSON.
The programs use that release's pytest fixture, so they run in virtual time.

Each release has its own timing, so a row states a fact that does not depend on it, such as the kinds of errors.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from contextlib import suppress
from itertools import pairwise, product
from pathlib import Path

import pytest

from kvbus import AsyncClient, Client, KvbusError, LockTimeout

KEYSPACES = {"ap": "ap", "cp": {"mode": "cp", "placement": "tags"}}
DISTANCE_MS, DEADLINE_MS = 10, 10_000
LAYOUTS = {
    "near nodes": (3, 0),
    "distant nodes": (3, DISTANCE_MS),
    "witness": ({"east": 1, "west": 1, "north": "witness"}, DISTANCE_MS),
}


@pytest.fixture(params=LAYOUTS)
def cluster(request, kvbus_cluster_factory):
    nodes, delay_ms = LAYOUTS[request.param]
    started = kvbus_cluster_factory(mode="sim", nodes=nodes, keyspaces=KEYSPACES, seed=1)
    if delay_ms:
        started.delay("n1 | n2 | n3", ms=delay_ms)
    return started


@pytest.fixture
def record(request):
    """A function that records the results of the running program under some conditions."""

    def add(*conditions, **results):
        name = ", ".join([request.node.name.removeprefix("program_").replace("_", " "), *conditions])
        request.config.rows |= {f"{name}: {aspect}": str(result) for aspect, result in results.items()}

    return add


async def outcome_of(awaitable):
    try:
        return await awaitable
    except KvbusError as error:
        return error


def kinds_of(outcomes):
    """Return whether all calls have succeeded, or else whether one or several have failed."""
    errors = [each for each in outcomes if isinstance(each, Exception)]
    return "all succeed" if not errors else "one fails" if len(errors) == 1 else "several fail"


async def in_a_pipeline(url, calls):
    with Client.from_url(url) as client, client.pipeline(raise_on_error=False) as pipeline:
        tickets = [call(pipeline) for call in calls]

    async def result(ticket):
        return ticket.result()

    return [await outcome_of(result(each)) for each in tickets]


async def in_one_task(url, calls):
    async with AsyncClient.from_url(url) as client:
        return [await outcome_of(each) for each in [call(client) for call in calls]]


async def in_many_tasks(url, calls):
    async def issue(call):
        return await call(client)

    async with AsyncClient.from_url(url) as client:
        return await asyncio.gather(*(outcome_of(issue(call)) for call in calls))


CALLERS = {"pipeline": in_a_pipeline, "one task": in_one_task, "many tasks": in_many_tasks}
REPLIES = {"no loss": (False, False), "retries": (True, False), "retries and a lost reply": (True, True)}


def run_each_way(cluster, record, keyspace, program, callers=CALLERS):
    """Run a program with each kind of caller and reply. It returns its calls and a check of their order."""
    other = cluster.client(keyspace=keyspace)
    replies = REPLIES if keyspace == "cp" else ["no loss"]
    for number, (caller, reply) in enumerate(product(callers, replies)):
        (retry_writes, is_lost), (calls, is_ordered) = REPLIES[reply], program(other, f"{{{number}}}")
        if is_lost:
            cluster.lose_next_reply()
        url, started_at = f"{cluster.url(keyspace=keyspace)}&retry_writes={retry_writes}", cluster.now()
        outcomes = asyncio.run(CALLERS[caller](url, calls))
        results = {"outcomes": kinds_of(outcomes), "seconds": round(cluster.now() - started_at, 3)}
        if results["outcomes"] == "all succeed":
            results["order"] = "kept" if is_ordered(outcomes) else "changed"
        record(caller, reply, **results)


def is_rising(replies):
    return all(first.rev < second.rev for first, second in pairwise(replies))


@pytest.mark.parametrize("keyspace", KEYSPACES)
def program_puts_and_gets_of_one_key(cluster, record, keyspace):
    def program(other, key):
        values = [b"%d" % number for number in range(60)]
        calls = [each for v in values for each in (lambda c, v=v: c.put(key, v), lambda c: c.get(key))]
        return calls, lambda outcomes: [each.value for each in outcomes[1::2]] == values

    run_each_way(cluster, record, keyspace, program)


def program_guarded_transactions(cluster, record):
    def program(other, tag):
        guard = {f"{tag}owner": other.put(f"{tag}owner", "me").rev}
        keys = [f"{tag}data", f"{tag}data", f"{tag}done"]
        return [lambda c, key=key: c.txn(expect=guard, put={key: "v"}) for key in keys], is_rising

    # Different tasks have no order on a key that they only check.
    run_each_way(cluster, record, "cp", program, ["pipeline", "one task"])


def program_fenced_transactions_on_different_keys(cluster, record):
    def program(other, tag):
        fence = {f"{tag}owner": other.put(f"{tag}owner", "me").rev}
        calls = [lambda c, number=number: c.txn(expect=fence, put={f"{tag}{number}": "v"}) for number in range(40)]
        return calls, lambda outcomes: min(each.rev for each in outcomes) > fence[f"{tag}owner"]

    run_each_way(cluster, record, "cp", program)


def program_fenced_transactions_on_repeated_keys(cluster, record):
    def program(other, tag):
        fence = {f"{tag}owner": other.put(f"{tag}owner", "me").rev}
        calls = [lambda c, item=number // 2: c.txn(expect=fence, put={f"{tag}{item}": "v"}) for number in range(40)]
        return calls, lambda outcomes: all(is_rising(outcomes[at : at + 2]) for at in range(0, 40, 2))

    run_each_way(cluster, record, "cp", program)


@pytest.mark.parametrize("cluster", ["distant nodes", "witness"], indirect=True)
def program_burst_with_retries_and_a_late_lost_reply(cluster, record):
    """The puts of one key need most of their deadline, and a reply is lost just after half of it."""

    async def main():
        async with AsyncClient.from_url(cluster.url(keyspace="cp"), retry_writes=True, deadline_ms=DEADLINE_MS) as c:
            await c.put("key", "first")
            timed_at = cluster.now()
            await asyncio.gather(*(c.put("key", "timed") for _ in range(10)))
            put_seconds = (cluster.now() - timed_at) / 10
            puts = [c.put("key", str(number)) for number in range(int(0.65 * DEADLINE_MS / 1000 / put_seconds))]
            # A loss affects only a request that is sent later, which is when the put in flight completes.
            await asyncio.sleep(DEADLINE_MS / 2000)
            cluster.lose_next_reply()
            return await asyncio.gather(*puts, return_exceptions=True)

    outcomes = asyncio.run(main())
    record(outcomes=kinds_of(outcomes), order=is_rising(each for each in outcomes if not isinstance(each, Exception)))


@pytest.mark.parametrize("reply", REPLIES)
def program_clients_that_share_a_counter(cluster, record, reply):
    async def count(client):
        return [await outcome_of(client.incr("counter")) for _ in range(5)]

    async def main():
        url = f"{cluster.url(keyspace='cp')}&retry_writes={retry_writes}"
        async with AsyncClient.from_url(url) as one, AsyncClient.from_url(url) as other:
            return await asyncio.gather(*map(count, [one, other] * 4))

    (retry_writes, is_lost), started_at = REPLIES[reply], cluster.now()
    if is_lost:
        cluster.lose_next_reply()
    series = asyncio.run(main())
    record(
        outcomes=Counter(each for numbers in series for each in numbers) == Counter(range(1, 41)),
        order=all(numbers == sorted(numbers) for numbers in series),
        seconds=round(cluster.now() - started_at, 3),
    )


@pytest.mark.parametrize("cluster", ["near nodes", "witness"], indirect=True)
def program_clients_that_share_permits(cluster, record):
    async def work(client):
        while True:
            with suppress(LockTimeout):
                async with client.semaphore("exports", 3, ttl_ms=10_000, timeout_ms=5000):
                    holders.append(client)
                    await asyncio.sleep(rng.uniform(0.4, 0.6))

    async def main():
        async with cluster.async_client(keyspace="cp") as first, cluster.async_client(keyspace="cp") as second:
            tasks = [asyncio.create_task(work(first)) for _ in range(20)]
            await asyncio.sleep(6)
            holders.clear()
            tasks += [asyncio.create_task(work(second)) for _ in range(20)]
            await asyncio.sleep(15)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            return min(map(holders.count, (first, second))) / len(holders)

    holders, rng = [], random.Random(1)
    share = asyncio.run(main())
    record(outcomes="both get a fifth" if share >= 0.2 else "one is starved", seconds=round(15 / len(holders), 3))


@pytest.mark.parametrize("cluster", ["distant nodes"], indirect=True)
def program_cancelled_waiters_of_an_overloaded_lock(cluster, record):
    async def request(client, number):
        await asyncio.sleep(number / 100)
        lock = client.lock("ledger", ttl_ms=10_000)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await lock.acquire()
            await asyncio.sleep(0.1)
            await lock.release()
            return number

    async def main():
        async with cluster.async_client(keyspace="cp") as client:
            return await asyncio.gather(*(request(client, number) for number in range(400)))

    record(outcomes="some are served" if any(asyncio.run(main())[100:300]) else "none is served")


@pytest.mark.parametrize("cluster", ["witness"], indirect=True)
def program_restart_of_the_only_owner(cluster, record):
    cluster.kill("n2")
    cluster.world.change_members("admin.leave", {"name": "n2", "lost": True})
    cluster.sleep(20)
    cluster.kill("n1")
    cluster.sleep(5)
    cluster.start("n1")
    cluster.sleep(10)
    puts = cluster.client("n1", keyspace="cp").put_many({f"key{n}": "v" for n in range(100)}, raise_on_error=False)
    record(outcomes=kinds_of(puts))


class Rows:
    """The plug-in that collects the rows."""

    def pytest_configure(self, config):
        config.rows = {}

    def pytest_sessionfinish(self, session):
        Path(sys.argv[1]).write_text(json.dumps(session.config.rows))


if __name__ == "__main__":
    options = ["-q", "-c", "/dev/null", "--noconftest", "-p", "no:cacheprovider", "--show-capture=no"]
    sys.exit(pytest.main([__file__, *options, "-o", "python_functions=program_"], plugins=[Rows()]))
