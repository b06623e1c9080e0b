"""Calls that succeed one after another within half of their deadline also succeed together, and are linearizable.

Each seed draws a few crowds of tasks that share one client. ``--kvbus-seeds 1-200`` runs further seeds. A call returns
the reads and writes that it has made, as tuples of the operation, the register and the value. Each counter, member and
field is a register.
"""

import asyncio
from dataclasses import dataclass
from random import Random

import pytest

from kvbus import AsyncClient, Conflict
from kvbus.testing.history import History, Operation
from kvbus.testing.linearizability import linearizability

KEYSPACES = {"cp": {"mode": "cp", "typed": True, "placement": "tags"}, "ap": {"mode": "ap", "typed": True}}
pytestmark = [pytest.mark.tier("quick"), pytest.mark.asyncio, pytest.mark.kvbus(mode="sim", keyspaces=KEYSPACES)]
CROWD = 48
PARALLEL_SHARE = 1 / 3
"""Calls that touch different registers must finish within this share of the time that they need one after another."""


def counted(key, before):
    return [("get", key, before or None), ("put", key, before + 1)]


async def incr(client, key, other, name):
    return counted(key, await client.incr(key) - 1)


async def modify(client, key, other, name):
    seen = []
    await client.modify(key, lambda values: seen.append(sum(map(int, values))) or str(seen[-1] + 1))
    return counted(key, seen[-1])


async def count_in(t, key):
    t.put(key, str((before := int(await t.get(key) or 0)) + 1))
    return counted(key, before)


async def transact(client, key, other, name):
    return await client.transact(lambda t: count_in(t, key))


async def transact_on_two_keys(client, key, other, name):
    async def count_both(t):
        return [step for each in dict.fromkeys((key, other)) for step in await count_in(t, each)]

    return await client.transact(count_both)


async def transact_with_a_new_key(client, key, other, name):
    async def append(t):
        steps = await count_in(t, key)
        t.put(f"{key}/log/{steps[-1][-1]}", name)
        return steps

    return await client.transact(append)


async def transact_that_copies(client, key, other, name):
    async def copy(t):
        t.put(f"{key}/copy/{name}", value := await t.get(key) or b"0")
        return [("get", key, int(value) or None)]

    return await client.transact(copy)


async def read_counter(client, key, other, name):
    return [("get", key, (await client.get(key)).value)]


async def touch(client, key, other, name):
    await client.touch(key, 3_600_000)
    return []


async def put(client, key, other, name):
    await client.put(f"{key}/value", name)
    return [("put", f"{key}/value", name)]


async def get(client, key, other, name):
    return [("get", f"{key}/value", (await client.get(f"{key}/value")).value)]


async def delete(client, key, other, name):
    await client.delete(f"{key}/value")
    return [("delete", f"{key}/value", None)]


async def put_many(client, key, other, name):
    await client.put_many(items := {f"{each}/value": name for each in (key, other)})
    return [("put", each, name) for each in items]


async def get_many(client, key, other, name):
    keys = [f"{each}/value" for each in (key, other)]
    return [("get", each, reply.value) for each, reply in zip(keys, await client.get_many(keys), strict=True)]


async def txn(client, key, other, name):
    await client.txn(put=(items := {f"{each}/value": name for each in (key, other)}))
    return [("put", each, name) for each in items]


async def blind_transact(client, key, other, name):
    await client.transact(lambda t: t.put(f"{key}/value", name))
    return [("put", f"{key}/value", name)]


async def cas(client, key, other, name):
    try:
        await client.cas(f"{key}/value", name, rev=0)
    except Conflict:
        return []
    return [("put", f"{key}/value", name)]


async def pop(client, key, other, name):
    value = await client.pop(f"{key}/value")
    return [("get", f"{key}/value", value), *([("delete", f"{key}/value", None)] if value else [])]


async def add(client, key, other, name):
    assert (await client.add(f"{key}/set", name)).added == 1
    return [("put", f"{key}/set/{name}", name)]


async def remove(client, key, other, name):
    assert (await client.remove(f"{key}/set", name)).removed == 0
    return [("delete", f"{key}/set/{name}", None)]


async def set_own_field(client, key, other, name):
    assert (await client.set_fields(f"{key}/map", {name: name})).added == 1
    return [("put", f"{key}/map/{name}", name)]


async def set_common_field(client, key, other, name):
    await client.set_fields(f"{key}/map", {"common": name})
    return [("put", f"{key}/map/common", name)]


async def read_common_field(client, key, other, name):
    return [("get", f"{key}/map/common", (await client.fields(f"{key}/map")).get(b"common"))]


async def read_all(client, key, other, name):
    """Read every register that a call on ``key`` may have written."""
    members, fields = await client.members(f"{key}/set"), await client.fields(f"{key}/map")
    steps = [*await read_counter(client, key, other, name), *await get(client, key, other, name)]
    for each in (f"call {number}".encode() for number in range(CROWD)):
        steps.append(("get", f"{key}/set/{each.decode()}", each if each in members else None))
        steps.append(("get", f"{key}/map/{each.decode()}", fields.get(each)))
    return [*steps, ("get", f"{key}/map/common", fields.get(b"common"))]


TRANSACTIONS = [transact, transact_on_two_keys, transact_with_a_new_key, transact_that_copies, blind_transact]
INDEPENDENT = [add, remove, set_own_field]
AP_CALLS = [*INDEPENDENT, put, get, delete, put_many, get_many, set_common_field, read_common_field]
CP_CALLS = [*AP_CALLS, *TRANSACTIONS, incr, modify, read_counter, touch, txn, cas, pop]


@dataclass
class Crowd:
    keyspace: str
    retry_writes: bool
    tasks: int
    keys: int
    kinds: list

    def __repr__(self):
        return repr(vars(self) | {"kinds": [each.__name__ for each in self.kinds]})


def draw_crowd(rng, keyspace, kinds, keys):
    chosen = rng.sample(kinds, rng.choice([1, 2, 3, len(kinds)]))
    return Crowd(keyspace, rng.random() < 0.3, rng.choice([8, CROWD, CROWD]), rng.choice(keys), chosen)


async def run(cluster, crowd, script, tag, tasks, deadline_ms):
    """Run a script in this number of tasks, check its history, and return the seconds that it took."""
    history, url = [], cluster.url(keyspace=crowd.keyspace)

    async def perform(call, key, other, name):
        start = cluster.now()
        steps = await call(client, f"{{{tag}}}{key}", f"{{{tag}}}{other}", name)
        for op, register, value in steps:
            text = value.decode() if isinstance(value, bytes) else value and str(value)
            fields = {"found": (text,) if text else ()} if op == "get" else {"value": text}
            history.append(
                Operation(client=0, op=op, key=register, start=start, end=cluster.now(), outcome="ok", **fields)
            )

    async def work(calls):
        for each in calls:
            await perform(*each)

    async with AsyncClient.from_url(url, retry_writes=crowd.retry_writes, deadline_ms=deadline_ms) as client:
        # A new client's first write waits for its connections, which is no part of the comparison.
        await client.put("connect", "", deadline_ms=5000)
        started_at = cluster.now()
        errors = await asyncio.gather(*(work(script[task::tasks]) for task in range(tasks)), return_exceptions=True)
        seconds = cluster.now() - started_at
        assert [each for each in errors if each] == [], crowd
        if tasks > 1:
            await asyncio.gather(*(perform(read_all, key, key, "") for key in range(crowd.keys)))
            counts = [(each.key, each.value) for each in history if each.op == "put" and "/" not in each.key]
            assert len(set(counts)) == len(counts), f"two calls have counted from the same number in {crowd}"
            verdict = linearizability(History(tuple(sorted(history, key=lambda each: each.start))))
            assert verdict.ok, (crowd, verdict.reason, verdict.details)
    return seconds


async def compare(cluster, rng, crowd):
    """Return the seconds that a crowd's calls need one after another, and together."""
    script = [
        (rng.choice(crowd.kinds), rng.randrange(crowd.keys), rng.randrange(crowd.keys), f"call {number}")
        for number in range(CROWD)
    ]
    tag = rng.getrandbits(32)
    with cluster.delay("n1 | n2 | n3", ms=rng.choice([5, 10])):
        alone = await run(cluster, crowd, script, f"{tag} alone", 1, 60_000)
        return alone, await run(cluster, crowd, script, f"{tag} together", crowd.tasks, max(1000, int(alone * 2000)))


@pytest.mark.parametrize(
    ("keyspace", "kinds"), [("cp", TRANSACTIONS), ("cp", CP_CALLS), ("ap", AP_CALLS)], ids=["transactions", "cp", "ap"]
)
async def test_calls_that_succeed_one_after_another_succeed_together(kvbus_cluster, keyspace, kinds):
    rng = Random(f"{kvbus_cluster.seed} {len(kinds)}")
    await compare(kvbus_cluster, rng, draw_crowd(rng, keyspace, kinds, [1, 1, 3, 12]))


async def test_calls_on_different_members_and_fields_do_not_wait_for_each_other(kvbus_cluster):
    rng = Random(kvbus_cluster.seed)
    crowd = draw_crowd(rng, rng.choice([*KEYSPACES]), INDEPENDENT, [1])
    crowd.tasks = CROWD
    alone, together = await compare(kvbus_cluster, rng, crowd)
    assert together < alone * PARALLEL_SHARE, crowd
