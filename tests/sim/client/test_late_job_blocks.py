"""A block runs only for the holder of its job, however long the job has waited for it."""

import asyncio
from contextlib import suppress

import pytest

from kvbus import LeaseLost
from kvbus.client.api.procedures import Pause
from kvbus.client.jobs import claim, head
from kvbus.client.jobs.records import encode_error

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp", "placement": "tags"}})
LEASE_SECONDS = 6


def numbers(client, max_attempts=2):
    return client.queue("job/", int, lease_ms=LEASE_SECONDS * 1000, max_attempts=max_attempts)


@pytest.fixture
def queue(kvbus_cluster):
    return numbers(kvbus_cluster.client(deadline_ms=500))


@pytest.fixture
def job(queue):
    queue.put(1)
    return queue.claim()


def runs(job):
    with suppress(LeaseLost), job:
        return True
    return False


@pytest.mark.asyncio
async def test_jobs_behind_a_semaphore_run_once(kvbus_cluster):
    async def run(job):
        with suppress(LeaseLost):
            async with slot, job:
                values.append(job.value)
                await asyncio.sleep(2)

    async with kvbus_cluster.async_client() as client, asyncio.TaskGroup() as tasks:
        queue, slot, values = numbers(client), asyncio.Semaphore(), []
        for number in range(9):
            await queue.put(number)
        while job := await queue.claim(wait_ms=14_000):
            tasks.create_task(run(job))
        assert (sorted(values), await queue.stats()) == ([*range(9)], (0, 0, 0, 0))


def test_late_block_has_a_new_lease_from_its_start(kvbus_cluster, queue, job):
    kvbus_cluster.sleep(LEASE_SECONDS + 1)
    with job:
        due = queue.stats().due
    assert (due, queue.stats()) == (0, (0, 0, 0, 0))


@pytest.mark.parametrize("fate", ["claimed", "finished", "given back", "failed"])
def test_late_block_does_not_run_after_another_attempt(kvbus_cluster, job, fate):
    kvbus_cluster.sleep(LEASE_SECONDS + 1)
    later = numbers(kvbus_cluster.client(), max_attempts=2 if fate == "failed" else 3).claim()
    {"claimed": later.extend, "finished": later.ack}.get(fate, later.retry)()
    assert [runs(job), runs(job)] == [False, False]


@pytest.mark.parametrize("is_old_worker", [False, True])
def test_late_block_takes_back_a_job_that_expired_leases_have_set_aside(
    kvbus_cluster, monkeypatch, queue, job, is_old_worker
):
    if is_old_worker:
        old_text = "the lease expired, because the worker stopped or could not reach the cluster"
        monkeypatch.setattr(claim, "_EXPIRED", encode_error(old_text))
    second = queue.claim(wait_ms=7000)
    assert (queue.claim(wait_ms=7000), queue.stats().failed) == (None, 1)
    monkeypatch.undo()
    assert [runs(job), runs(second), queue.stats()] == [True, False, (0, 0, 0, 0)]


@pytest.mark.parametrize(("waited_seconds", "is_holder"), [(2.5, True), (LEASE_SECONDS, False)])
def test_block_starts_in_an_outage_only_within_its_lease(kvbus_cluster, job, waited_seconds, is_holder):
    kvbus_cluster.kill("n1")
    kvbus_cluster.sleep(waited_seconds)
    assert runs(job) == is_holder


def test_late_block_outlasts_a_lost_reply(kvbus_cluster, queue, job):
    kvbus_cluster.sleep(LEASE_SECONDS + 1)
    kvbus_cluster.lose_next_reply()
    assert (runs(job), queue.stats()) == (True, (0, 0, 0, 0))


def test_slow_claim_does_not_return_a_job_that_it_has_lost(kvbus_cluster, monkeypatch, queue):
    def slow_take(*arguments):
        monkeypatch.undo()
        taken = yield from take(*arguments)
        yield Pause(LEASE_SECONDS)
        rival.cancel(first)
        return taken

    take, rival, first = head.take, numbers(kvbus_cluster.client()), queue.put(1)
    queue.put(2)
    monkeypatch.setattr(head, "take", slow_take)
    assert queue.claim().value == 2
