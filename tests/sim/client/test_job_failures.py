"""The failure of a job is visible, and it ends only the attempt."""

import asyncio

import pytest

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})


class UnprintableError(Exception):
    def __str__(self):
        raise KeyError


@pytest.fixture
def queue(kvbus_cluster):
    return kvbus_cluster.client().queue("job/", int, lease_ms=5000, max_attempts=1)


@pytest.mark.parametrize(
    ("failure", "stored"),
    [
        (
            ExceptionGroup("mails", [OSError("full"), ExceptionGroup("inner", [KeyError(7), OSError("full")])]),
            "ExceptionGroup: OSError: full; KeyError: 7 (mails)",
        ),
        (UnprintableError(), "UnprintableError"),
        (asyncio.CancelledError(), "CancelledError"),
        (BaseExceptionGroup("parts", [asyncio.CancelledError()]), "BaseExceptionGroup: CancelledError (parts)"),
    ],
    ids=["group", "unprintable", "cancelled", "cancelled group"],
)
def test_stored_error_names_the_cause(queue, failure, stored):
    queue.put(1)
    with queue.claim():
        raise failure
    assert [job.error for job in queue.failed()] == [stored]


def test_group_with_ctrl_c_leaves_the_block(queue):
    queue.put(1)
    with pytest.raises(BaseExceptionGroup), queue.claim():
        raise BaseExceptionGroup("parts", [OSError(), KeyboardInterrupt()])


def test_expired_lease_names_blocking_code(queue):
    queue.put(1)
    assert (queue.claim().value, queue.claim(wait_ms=6000)) == (1, None)
    assert "blocking code" in next(queue.failed()).error


@pytest.mark.asyncio
async def test_cancelled_subtask_is_a_failed_attempt(kvbus_cluster):
    async def work():
        async with await queue.claim():
            (subtask := asyncio.create_task(asyncio.sleep(60))).cancel()
            await subtask

    async with kvbus_cluster.async_client() as client:
        queue = client.queue("job/", int, max_attempts=1)
        await queue.put(1)
        await asyncio.wait([worker := asyncio.create_task(work())])
        assert (worker.cancelled(), [job.error async for job in queue.failed()]) == (False, ["CancelledError"])


@pytest.mark.parametrize("has_outage", [False, True])
def test_close_ends_a_waiting_consumer(kvbus_cluster, has_outage):
    queue, timeline = kvbus_cluster.client(deadline_ms=500).queue("job/", int), kvbus_cluster.world.timeline
    queue.stats()
    queue.put(1, delay_ms=5000)
    if has_outage:
        kvbus_cluster.kill("n1")
    jobs, closed_at = queue.consume(), timeline.now + 1
    timeline.at(closed_at, jobs.close)
    assert next(jobs, None) is None
    assert timeline.now - closed_at < (1.1 if has_outage else 0.2)


@pytest.mark.asyncio
async def test_another_task_can_close_a_waiting_consumer(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        jobs = client.queue("job/", int).consume()
        step = asyncio.ensure_future(anext(jobs, None))
        await asyncio.sleep(3)
        await jobs.aclose()
        assert await asyncio.wait_for(step, 0.2) is None
