"""A job joins a transaction whose key has no hash tag, and a function that may be repeated adds no plain job."""

import asyncio

import pytest

from kvbus import BadRequest, RequestTimeout

KEYSPACES = {"default": {"mode": "cp", "placement": "tags"}, "one": {"mode": "cp", "placement": "one"}}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


@pytest.mark.parametrize("key", [b"user/anna", b"a{b@c", b"\xff"])
def test_jobs_take_a_key_without_braces_as_their_tag(client, key):
    def sign_up(t):
        first = queue.within(t).put(1)
        t.put(key, "new")
        return first, queue.within(t).put(2)

    queue = client.queue("job/", int)
    first, second = client.transact(sign_up)
    assert queue.cancel(second)
    job = queue.claim()
    client.transact(lambda t: (t.put(key, "welcomed"), queue.within(t).put(3), job.ack(t)))
    assert (job.id, job.tag) == (first, key.decode(errors="surrogateescape"))
    assert (client.get(key).value, [each.value for each in iter(queue.claim, None)]) == (b"welcomed", [3])


def test_key_that_cannot_be_a_tag_names_the_remedy(client):
    queue = client.queue("job/", int)
    with pytest.raises(BadRequest, match="give the key a hash tag"):
        client.transact(lambda t: (t.put("a}b", "new"), queue.within(t).put(1)))
    assert list(client.scan()) == []


def test_job_needs_no_tag_with_the_placement_one(client):
    queue = client.queue("job/", int, keyspace="one")
    client.transact(lambda t: (t.put("a}b", "new"), queue.within(t).put(1)), keyspace="one")
    assert queue.claim().tag is None


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_plain_put_inside_transact_raises_and_adds_nothing(client, keyspace):
    queue = client.queue("job/", int, keyspace=keyspace)
    with pytest.raises(RuntimeError, match="within"):
        client.transact(lambda t: (t.put("order", "1"), queue.put(1)))
    queue.put(2)
    assert ([job.value for job in iter(queue.claim, None)], client.exists("order")) == ([2], False)


@pytest.mark.asyncio
async def test_only_the_task_of_a_transaction_cannot_put(kvbus_cluster):
    async def order(t):
        await asyncio.sleep(2)
        await queue.put(1)

    async with kvbus_cluster.async_client() as client:
        queue = client.queue("job/", int)
        transaction = asyncio.ensure_future(client.transact(order))
        await asyncio.sleep(1)
        await queue.put(2)
        with pytest.raises(RuntimeError, match="within"):
            await transaction
        assert [(await queue.claim()).value, await queue.claim()] == [2, None]


def test_repeated_acknowledgement_may_name_a_fresh_tag(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="one")
    queue, tags = client.queue("job/", int), iter(["first", "second"])
    queue.put(1)
    job = queue.claim()

    def finish(t):
        t.put(f"order/{{{next(tags)}}}", "1")
        job.ack(t)

    kvbus_cluster.lose_next_reply()
    with pytest.raises(RequestTimeout):
        client.transact(finish)
    client.transact(finish)
    assert [client.get(f"order/{{{tag}}}").value for tag in ("first", "second")] == [b"1", None]
