"""Job queues: delays, leases, retries, failed jobs, transactions, and workers that survive their jobs."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from uuid import UUID

import pytest

from kvbus import (
    BadRequest,
    InvalidValue,
    LeaseLost,
    NoQuorum,
    QueueStats,
    RequestTimeout,
    TooLarge,
    UnknownKeyspace,
    Unsupported,
)
from kvbus.client.jobs import head
from kvbus.client.jobs.records import HEADER_BYTES, due_index
from kvbus.cluster import change_requests

KEYSPACES = {
    "default": {"mode": "cp", "placement": "tags"},
    "one": {"mode": "cp", "placement": "one"},
    "keys": "cp",
    "ap": {},
}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)
LEASE_MS = 6000
LEASE_SECONDS = LEASE_MS / 1000


@dataclass
class Mail:
    to: str


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


@pytest.fixture
def queue(client):
    return numbers(client)


def numbers(client, **settings):
    return client.queue("job/", int, **{"lease_ms": LEASE_MS, "max_attempts": 3, **settings})


def stored(client):
    return [json.loads(entry.values[0]) for entry in client.scan("job/", with_values=True)]


def lose_job(cluster, queue):
    """Return a job whose lease has expired, and the same job as the next worker has claimed it."""
    queue.put(1, tag="acme")
    first = queue.claim()
    cluster.sleep(LEASE_SECONDS + 0.1)
    return first, queue.claim()


@pytest.mark.parametrize("keyspace", ["default", "one", "keys"])
def test_job_is_claimed_once_and_removed_by_its_acknowledgement(client, keyspace):
    mails = client.queue("mail/", Mail, keyspace=keyspace)
    job_id = mails.put(Mail("anna"))
    job = mails.claim()
    assert (job.id, job.tag, job.value, job.attempts, job.error) == (job_id, None, Mail("anna"), 1, None)
    assert mails.claim() is None
    job.ack()
    assert list(client.scan(keyspace=keyspace)) == []


@pytest.mark.parametrize("tag", ["acme", "", "a}b@{c", "#", 7, -7, UUID(int=7)])
def test_job_keeps_its_tag_and_can_be_cancelled(queue, tag):
    job_id = queue.put(1, tag=tag)
    job = queue.claim()
    assert (job.id, job.tag) == (job_id, tag)
    assert [queue.cancel(job_id), queue.cancel(job_id)] == [True, False]
    with pytest.raises(LeaseLost):
        job.ack()


def test_waiting_claim_gets_a_delayed_job_when_it_is_due(kvbus_cluster, queue):
    queue.stats()
    started_at = kvbus_cluster.now()
    queue.put(1, delay_ms=15_500)
    assert queue.claim(wait_ms=15_000) is None
    assert queue.claim(wait_ms=15_000).value == 1
    assert 15.5 <= kvbus_cluster.now() - started_at < 15.6


@pytest.mark.parametrize("call", ["ack", "extend", "retry"])
def test_worker_whose_job_was_claimed_again_changes_nothing(kvbus_cluster, queue, call):
    first, second = lose_job(kvbus_cluster, queue)
    assert (second.attempts, second.error.startswith("the lease expired")) == (2, True)
    with pytest.raises(LeaseLost):
        getattr(first, call)()
    second.ack()


def test_transaction_with_a_lost_job_runs_once_and_writes_nothing(kvbus_cluster, client, queue):
    (first, _), runs = lose_job(kvbus_cluster, queue), []
    with pytest.raises(LeaseLost):
        client.transact(lambda t: runs.append((t.put("{acme}/sent", "1"), first.ack(t))))
    assert (len(runs), client.exists("{acme}/sent")) == (1, False)


def test_extension_starts_the_lease_again_even_if_its_reply_is_lost(kvbus_cluster, client):
    queue = numbers(client, lease_ms=10_000)
    queue.put(1, tag="acme")
    job = queue.claim()
    kvbus_cluster.sleep(4)
    kvbus_cluster.lose_next_reply()
    with pytest.raises(RequestTimeout):
        job.extend()
    assert queue.claim(wait_ms=3000) is None
    client.transact(lambda t: (t.put("{acme}/sent", "1"), job.ack(t)))
    assert [entry.key for entry in client.scan()] == [b"{acme}/sent"]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_repeated_acknowledgement_recognises_its_own_success(kvbus_cluster, client, queue, in_transaction):
    def finish(t):
        t.put("{acme}/sent", (t.get("{acme}/sent") or b"") + b"1")
        job.ack(t)

    queue.put(1, tag="acme")
    job = queue.claim()
    acknowledge = (lambda: client.transact(finish)) if in_transaction else job.ack
    kvbus_cluster.lose_next_reply()
    with pytest.raises(RequestTimeout):
        acknowledge()
    acknowledge()
    with pytest.raises(LeaseLost, match="already been acknowledged"):
        client.transact(finish)
    assert client.get("{acme}/sent").value == (b"1" if in_transaction else None)


def test_block_renews_the_lease(kvbus_cluster, client, queue):
    queue.put(1)
    with queue.claim():
        rival = numbers(kvbus_cluster.client()).claim(wait_ms=2 * LEASE_MS)
    assert (rival, stored(client)) == (None, [])


def test_block_keeps_its_job_although_a_renewal_gets_no_reply(kvbus_cluster, queue):
    queue.put(1)
    with numbers(kvbus_cluster.client(deadline_ms=60_000)).claim():
        kvbus_cluster.lose_next_reply()
        kvbus_cluster.sleep(LEASE_SECONDS / 2)
        rival = queue.claim(wait_ms=2 * LEASE_MS)
    assert rival is None


@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": KEYSPACES["default"]})
def test_put_waits_until_a_node_with_a_wrong_clock_has_learned_the_cluster_time(kvbus_cluster):
    world = kvbus_cluster.world
    kvbus_cluster.kill("n1")
    world.processes["n1"].clock.jump_ms(365 * 86_400_000)
    kvbus_cluster.partition("n1|n2,n3")
    kvbus_cluster.start("n1")
    queue = numbers(kvbus_cluster.client("n1"))
    with pytest.raises(NoQuorum, match="cluster time"):
        queue.put(1)
    world.timeline.at(world.timeline.now + 0.5, world.heal)
    queue.put(2)
    assert queue.claim().value == 2


@pytest.mark.asyncio
async def test_asyncio_block_renews_the_lease_and_leaves_no_task(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        queue = numbers(client)
        await queue.put(1)
        async with await queue.claim():
            rival = await queue.claim(wait_ms=2 * LEASE_MS)
        assert (rival, await queue.stats()) == (None, QueueStats(0, 0, 0, 0))
        assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.asyncio
async def test_asyncio_transaction_acknowledges_with_or_without_await(kvbus_cluster):
    async def awaits(t):
        await job.ack(t)

    async def does_not_await(t):
        job.ack(t)

    async with kvbus_cluster.async_client() as client:
        queue = numbers(client)
        for finish in (awaits, does_not_await):
            await queue.put(1)
            job = await queue.claim()
            await client.transact(finish)
            assert await queue.stats() == QueueStats(0, 0, 0, 0)


def test_failing_job_backs_off_and_is_set_aside_until_it_is_requeued(kvbus_cluster, queue, caplog):
    job_id, starts = queue.put(1), []
    while (job := queue.claim(wait_ms=3000)) is not None:
        with job:
            starts.append(kvbus_cluster.now())
            raise ValueError(f"attempt {job.attempts}")
    assert 1 <= starts[1] - starts[0] < 1.3
    assert 2 <= starts[2] - starts[1] < 2.6
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 3 + ["ERROR"]
    (failed,) = queue.failed()
    assert (failed.id, failed.value, failed.attempts, failed.error) == (job_id, 1, 3, "ValueError: attempt 3")
    assert [failed.requeue(), failed.requeue(), failed.delete()] == [True, False, False]
    assert queue.claim().attempts == 1


def test_job_that_stops_its_workers_is_set_aside(kvbus_cluster, client):
    queue = numbers(client, max_attempts=1)
    assert lose_job(kvbus_cluster, queue)[1] is None
    (failed,) = queue.failed()
    assert failed.error.startswith("the lease expired")
    assert (failed.delete(), stored(client)) == (True, [])


def test_block_adds_nothing_to_its_own_acknowledgement_or_retry(client, queue, caplog):
    queue.put(1, tag="acme")
    with queue.claim() as job:
        job.retry(delay_ms=0)
    with queue.claim() as job:
        client.transact(job.ack)
    assert (job.attempts, stored(client), caplog.records) == (2, [], [])


def test_block_retries_a_job_whose_transaction_has_failed(client, queue):
    def fail(t):
        job.ack(t)
        queue.within(t).put(2)
        raise KeyError

    queue.put(1)
    with queue.claim() as job:
        client.transact(fail)
    assert [(each["value"], each["error"]) for each in stored(client)] == [(1, "KeyError")]


def test_block_acknowledges_a_job_that_a_replayed_transaction_has_left(client, queue):
    for _ in range(2):
        queue.put(1, tag="acme")
        with queue.claim() as job:
            client.transact(job.ack, id="the same order")
    assert stored(client) == []


def test_ctrl_c_ends_the_loop_and_leaves_the_job_to_the_next_worker(queue):
    def work():
        for job in queue.consume():
            with job:
                raise KeyboardInterrupt

    queue.put(1)
    with pytest.raises(KeyboardInterrupt):
        work()
    assert queue.claim(wait_ms=LEASE_MS + 100).attempts == 2


@pytest.mark.asyncio
async def test_cancellation_ends_the_loop_and_leaves_the_job_to_the_next_worker(kvbus_cluster):
    async def work():
        async for job in queue.consume():
            async with job:
                await asyncio.Event().wait()

    async with kvbus_cluster.async_client() as client:
        queue = numbers(client)
        await queue.put(1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(work(), 3)
        assert (await queue.claim(wait_ms=LEASE_MS + 100)).attempts == 2


@pytest.mark.asyncio
async def test_worker_survives_an_outage_while_it_waits_and_while_it_acknowledges(kvbus_cluster):
    async def work():
        async for job in queue.consume():
            async with job:
                runs.append(job.value)
                kvbus_cluster.kill("n1")

    async with kvbus_cluster.async_client(deadline_ms=500) as client:
        queue, runs = numbers(client), []
        await queue.stats()
        await queue.put(1, delay_ms=2000)
        worker = asyncio.create_task(work())
        kvbus_cluster.kill("n1")
        for _ in range(2):
            await asyncio.sleep(3)
            kvbus_cluster.start("n1")
            await asyncio.sleep(2)
        assert (runs, await queue.stats(), worker.done()) == ([1], QueueStats(0, 0, 0, 0), False)
        worker.cancel()


@pytest.mark.asyncio
@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces=KEYSPACES)
async def test_worker_waits_for_the_member_that_the_first_index_needs(kvbus_cluster, monkeypatch):
    """A node of version 0.12.0 creates a cluster's first index only while all members are connected."""
    monkeypatch.setattr(change_requests, "REQUIRED", ())
    async with kvbus_cluster.async_client() as client:
        queue = numbers(client)
        await queue.put(1)
        kvbus_cluster.kill("n3")
        await asyncio.sleep(5)
        with pytest.raises(Unsupported, match="force-remove n3"):
            await queue.claim(wait_ms=1000)
        first_job = asyncio.ensure_future(anext(queue.consume()))
        await asyncio.sleep(5)
        kvbus_cluster.start("n3")
        assert (await first_job).value == 1


@pytest.mark.parametrize("job_comes_first", [False, True])
def test_job_takes_the_tag_of_its_transaction_in_any_order(client, queue, job_comes_first):
    def order(t):
        steps = [lambda: orders.within(t).put((7, 1), "beer"), lambda: queue.within(t).put(1)]
        return max(filter(None, [step() for step in steps[:: -1 if job_comes_first else 1]]))

    orders = client.collection("order/", str, hash_tag=True)
    job_id = client.transact(order)
    job = queue.claim()
    assert (job.id, job.tag, orders.get((7, 1))) == (job_id, 7, "beer")
    assert [queue.cancel(job_id), queue.cancel(job_id)] == [True, False]


def test_transaction_of_jobs_without_a_tag_is_repeatable_and_they_can_add_further_jobs(client, queue):
    for _ in range(2):
        client.transact(lambda t: [queue.within(t).put(number) for number in (1, 2)], id=UUID(int=7))
    client.transact(lambda t: queue.within(t).put(9), id=str(UUID(int=7)))
    queue.put(3)
    for job in [queue.claim() for _ in range(3)]:
        client.transact(lambda t, job=job: (queue.within(t).put(job.value * 10), job.ack(t)))
    assert sorted((job.value, job.tag) for job in iter(queue.claim, None)) == [(10, None), (20, None), (30, None)]


def test_acknowledgement_on_another_tag_names_the_argument_of_put(client, queue):
    queue.put(1)
    job = queue.claim()
    with pytest.raises(BadRequest, match=r"pass tag to put\(\)"):
        client.transact(lambda t: (t.put("{acme}/sent", "1"), job.ack(t)))


def test_transaction_in_another_keyspace_is_refused(client, queue):
    queue.put(1)
    job = queue.claim()
    for function in (job.ack, queue.within):
        with pytest.raises(BadRequest, match="pass keyspace='default'"):
            client.transact(function, keyspace="one")


def test_stats_and_listing_cover_all_jobs(kvbus_cluster, client):
    queue = numbers(client, max_attempts=1)
    client.transact(lambda t: [queue.within(t).put(number) for number in range(103)])
    for _ in range(101):
        queue.claim().retry()
    queue.claim()
    queue.put(0, delay_ms=60_000)
    due, later, failed, oldest_due_ms = queue.stats()
    assert (due, later, failed, len({job.value for job in queue.failed()})) == (1, 2, 101, 101)
    kvbus_cluster.sleep(1)
    assert oldest_due_ms + 1000 <= queue.stats().oldest_due_ms < oldest_due_ms + 1200


def test_largest_value_has_room_for_the_longest_error(client, caplog):
    # A parallel worker of pytest cannot report a captured log that has a lone surrogate.
    caplog.set_level("CRITICAL", "kvbus")
    queue, room = client.queue("job/", str, max_attempts=2), client.hello()["limits"]["value_bytes"] - HEADER_BYTES
    with pytest.raises(TooLarge, match="put its key into the job"):
        queue.put("x" * (room - 1))
    queue.put("x" * (room - 2))
    for _ in range(2):
        with queue.claim(wait_ms=2000):
            raise ValueError("\N{SNOWMAN}\ud800" * 10_000)
    assert next(queue.failed()).error.startswith("ValueError: \N{SNOWMAN}")


def test_value_that_the_index_could_not_read_is_refused(client):
    queue, deepest = client.queue("job/"), json.loads("[" * 63 + "]" * 63)
    with pytest.raises(InvalidValue, match="63 levels"):
        queue.put([deepest])
    queue.put(deepest)
    assert queue.claim().value == deepest


def test_queue_ignores_the_keys_of_others(client, queue):
    client.queue("job/urgent/").put(1)
    client.put_many({"job/{a}#": '{"due_ms": 1}', "job/{b}#": "{}"})
    assert (queue.claim(), list(queue.failed())) == (None, [])
    assert client.get("job/{a}#").value == b'{"due_ms": 1}'
    client.put_many({f"job/{{a}}{number}": '{"due_ms": 1}' for number in range(40)})
    queue.put(2)
    assert queue.claim().value == 2


def test_lone_worker_takes_the_jobs_in_order(queue):
    for number in range(40):
        queue.put(number)
    assert [job.value for job in iter(queue.claim, None)] == [*range(40)]


@pytest.mark.asyncio
async def test_workers_on_a_backlog_seldom_conflict(kvbus_cluster, monkeypatch):
    async def work():
        async with kvbus_cluster.async_client() as own:
            queue = numbers(own)
            while job := await queue.claim():
                await job.ack()

    claims, take = [], head.take
    monkeypatch.setattr(head, "take", lambda *arguments: claims.append(1) or take(*arguments))
    async with kvbus_cluster.async_client() as client:
        await numbers(client).stats()
        await client.transact(lambda t: [numbers(client).within(t).put(number) for number in range(300)])
        await asyncio.gather(*(work() for _ in range(8)))
    assert 300 <= len(claims) < 1.5 * 300


@pytest.mark.asyncio
async def test_renewals_end_quietly_when_the_client_is_closed(kvbus_cluster, caplog):
    client = kvbus_cluster.async_client()
    await (queue := numbers(client)).put(1)
    job = await (await queue.claim()).__aenter__()
    await client.close()
    await asyncio.sleep(LEASE_SECONDS)
    with pytest.raises(RuntimeError, match="closed"):
        await job.__aexit__(None, None, None)
    assert caplog.records == []


def test_queue_and_collection_cannot_share_keys(client, queue):
    client.collection("order/", hash_tag=True)
    client.collection("user/")
    for create in (lambda: client.collection("job/"), lambda: client.queue("order/"), lambda: client.queue("user/a/")):
        with pytest.raises(ValueError, match="prefix"):
            create()
    numbers(client)


def assert_job_is_refused(client, queue, message):
    for call in (lambda: queue.put(1), lambda: client.transact(lambda t: queue.within(t).put(1))):
        with pytest.raises(Unsupported, match=message):
            call()


def test_job_is_refused_while_a_quota_excludes_the_index(client, queue):
    client.admin("keyspace", {"name": "default", "quota_bytes": 1 << 30})
    assert_job_is_refused(client, queue, "both indexes and a quota")
    client.admin("keyspace", {"name": "default", "quota_bytes": 0})
    queue.put(2)
    assert (queue.claim().value, queue.claim()) == (2, None)


def test_keyspace_has_room_for_64_queues(client):
    for number in range(64):
        client.admin("keyspace", {"name": "default", "add_index": due_index(f"q{number}/").text})
    assert_job_is_refused(client, client.queue("q64/", int), "may have 64 indexes")
    (last := client.queue("q63/", int)).put(2)
    assert last.claim().value == 2


@pytest.mark.parametrize(("keyspace", "error"), [("ap", Unsupported), ("missing", UnknownKeyspace)])
def test_unsuitable_keyspace_is_refused(client, keyspace, error):
    queue = numbers(client, keyspace=keyspace)
    for call in (lambda: queue.put(1), lambda: next(queue.consume())):
        with pytest.raises(error):
            call()


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.queue(""),
        lambda client: client.queue("{acme}/job/"),
        lambda client: numbers(client, lease_ms=4999),
        lambda client: numbers(client, max_attempts=0),
        lambda client: numbers(client).put(1, delay_ms=-1),
        lambda client: numbers(client).put(1, delay_ms=10**20),
        lambda client: numbers(client).put(1, delay_ms=0.5),
        lambda client: numbers(client).put("one"),
        lambda client: numbers(client).claim(wait_ms=-1),
        lambda client: numbers(client).cancel(None),
        lambda client: numbers(client).within(client),
    ],
)
def test_invalid_argument_is_refused(client, call):
    with pytest.raises((TypeError, ValueError)):
        call(client)
    assert stored(client) == []


@pytest.mark.asyncio
async def test_tasks_share_the_polls_of_one_queue(kvbus_cluster):
    async def work():
        async for job in queue.consume():
            async with job:
                runs.append(job.value)

    async with kvbus_cluster.async_client() as client:
        queue, runs = numbers(client), []
        await queue.stats()
        workers = [asyncio.create_task(work()) for _ in range(40)]
        await asyncio.sleep(11)
        polls = queue._head.polls
        await asyncio.sleep(5)
        assert queue._head.polls - polls in (4, 5)
        await client.transact(lambda t: [queue.within(t).put(number) for number in range(100)])
        await asyncio.sleep(1.5)
        assert sorted(runs) == [*range(100)]
        for worker in workers:
            worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker
