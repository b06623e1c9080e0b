"""A call ends in company as it ends alone, for each call, mode, client and value of ``retry_writes``."""

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import count, product

import pytest

from kvbus import AsyncClient, Client, KvbusError
from tests.company import (
    CALLS,
    KEYSPACES,
    PIPELINED_CALLS,
    arguments,
    comparable,
    draw_script,
    outcome_of,
    run_one_by_one,
)

pytestmark = pytest.mark.kvbus(mode="sim", keyspaces=KEYSPACES)


async def outcome(awaitable):
    try:
        return await awaitable
    except KvbusError as error:
        return error


def in_a_pipeline(url, calls):
    with Client.from_url(url) as client, client.pipeline(raise_on_error=False) as pipeline:
        tickets = [outcome_of(call, pipeline, key, value) for call, key, value in calls]
    return [each if isinstance(each, KvbusError) else outcome_of(each.result) for each in tickets]


def in_one_task(url, calls):
    async def run():
        async with AsyncClient.from_url(url) as client:
            futures = [outcome_of(call, client, key, value) for call, key, value in calls]
            return [each if isinstance(each, KvbusError) else await outcome(each) for each in futures]

    return asyncio.run(run())


def in_many_tasks(url, calls):
    async def issue(client, call, key, value):
        return await call(client, key, value)

    async def run():
        async with AsyncClient.from_url(url) as client:
            return await asyncio.gather(*(outcome(issue(client, *each)) for each in calls))

    return asyncio.run(run())


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 13))])
def test_calls_that_are_issued_together_end_as_they_do_one_by_one(kvbus_cluster, seed):
    tags = count()
    for keyspace, (calls, runners) in product(
        KEYSPACES if seed else ("ap", "typed-cp"),
        [(PIPELINED_CALLS, [in_a_pipeline]), (CALLS, [in_one_task, in_many_tasks])],
    ):
        script = draw_script(f"{seed} {keyspace}", calls)
        expected = run_one_by_one(kvbus_cluster.client(keyspace=keyspace), script, next(tags))
        for run, retry_writes in product(runners, (False, True)):
            url = f"{kvbus_cluster.url(keyspace=keyspace)}&retry_writes={retry_writes}"
            outcomes = run(url, arguments(script, next(tags)))
            assert comparable(script, outcomes) == expected, (keyspace, run.__name__, retry_writes)


# The victims. Each one runs until it is cancelled, unless a call fails.
async def reads(client, key, lock):
    while True:
        await client.get(key)
        await asyncio.sleep(0.05)


async def holds_a_lock(client, key, lock):
    await lock.wait_lost()
    lock.check()


def fenced(client, key, lock, number):
    return client.transact(lambda t: t.put(f"{key}/{number}", "v"), fence=lock)


def fenced_on_one_key(client, key, lock, number):
    return client.transact(lambda t: t.put(f"{key}/row", "v"), fence=lock)


async def fenced_behind_a_modify(client, key, lock, number):
    calls = client.modify(f"{key}/{number}", lambda _: "v"), fenced(client, key, lock, number)
    await asyncio.gather(*calls, return_exceptions=True)


# The neighbours, with the number of tasks that repeat each of them.
NEIGHBOURS = {
    "puts": (30, lambda client, key, lock, number: client.put(key, "v")),
    "hasty puts": (8, lambda client, key, lock, number: client.put(key, "v", deadline_ms=300)),
    "refused puts": (8, lambda client, key, lock, number: client.put(key, "v", ctx=b"junk")),
    "fenced": (30, fenced),
    "fenced on one key": (30, fenced_on_one_key),
    "fenced behind a modify": (8, fenced_behind_a_modify),
    "reads of the lock": (8, lambda client, key, lock, number: client.get(f"{key}/lock")),
}
LOCK_TTL_MS = {"delay": 1500, "kill": 6000, "hang": 6000}
"""The TTL outlasts an election if there is one. It is shorter than the neighbours' deadline."""
QUICK_CASES = [("fenced", "cp", False, "delay"), ("puts", "cp", True, "delay")]


async def failed_victims(cluster, case, node, *, is_shared):
    """Run the victims beside a neighbour through a fault of ``node``, and return the errors of those that fail."""
    neighbour, keyspace, retry_writes, fault = case
    (tasks, call), key = NEIGHBOURS[neighbour], f"{{{node}{is_shared}}}"
    url = f"{cluster.url(keyspace=keyspace)}&retry_writes={retry_writes}"

    async def repeat(client, number):
        while True:
            with suppress(KvbusError):
                await call(client, key, lock, number)
            await asyncio.sleep(0.2 + number / 100)

    async with AsyncExitStack() as stack:
        deadline_ms = 1500 if fault == "delay" else 10_000
        clients = [await stack.enter_async_context(AsyncClient.from_url(url, deadline_ms=deadline_ms)) for _ in "ab"]
        lock = clients[0].lock(f"{key}/lock", ttl_ms=LOCK_TTL_MS[fault], keyspace="cp")
        await lock.acquire()
        stack.push_async_callback(lambda: outcome(lock.release()))
        stack.enter_context(cluster.delay("* -> *", ms=50 if fault == "delay" else 10))
        # A get follows its client's earlier put on the key, and a put on a hung node keeps its whole deadline.
        read_key = f"{key}/unwritten" if fault == "hang" else key
        victims = [asyncio.create_task(reads(clients[0], read_key, lock), name="reads")]
        victims.append(asyncio.create_task(holds_a_lock(clients[0], key, lock), name="holds a lock"))
        neighbours = [asyncio.create_task(repeat(clients[0 if is_shared else 1], each)) for each in range(tasks)]
        await asyncio.sleep(2.5)
        if fault != "delay":
            cluster.kill(node) if fault == "kill" else cluster.hang(node)
            await asyncio.sleep(8)
            cluster.start(node) if fault == "kill" else cluster.resume(node)
        errors = {task.get_name(): task.exception() for task in victims if task.done()}
        for task in (*victims, *neighbours):
            task.cancel()
        await asyncio.wait([*victims, *neighbours])
    await asyncio.sleep(0 if fault == "delay" else 5)
    return errors


def cases():
    for case in product(NEIGHBOURS, ("ap", "cp"), (False, True), LOCK_TTL_MS):
        if case[1] == "cp" or "puts" in case[0]:
            yield pytest.param(case, id="-".join(map(str, case)), marks=() if case in QUICK_CASES else pytest.mark.slow)


@pytest.mark.asyncio
@pytest.mark.parametrize("case", [*cases()])
async def test_a_neighbour_fails_no_call_that_succeeds_on_a_client_of_its_own(kvbus_cluster, case):
    for node in kvbus_cluster.names[: 1 if case[-1] == "delay" else None]:
        if shared := await failed_victims(kvbus_cluster, case, node, is_shared=True):
            assert shared.keys() <= (await failed_victims(kvbus_cluster, case, node, is_shared=False)).keys(), shared
