"""The gateway sends no request that a command does not need."""

import pytest

from kvbus.errors import RequestTimeout
from kvbus.gateway.redis.requests.store import RefusalLog, Store
from kvbus.gateway.redis.view import Entry
from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, Fails

LARGEST = (1 << 63) - 1


@pytest.fixture
def gateway():
    with simulated_gateway(simulated_cluster()) as running:
        yield running


def requests_of(gateway, redis, *commands):
    """Return the replies of a pipeline, and the calls that the gateway has made for it."""
    redis("GET first")
    gateway.client.calls.clear()
    return redis.pipeline(*commands), gateway.client.calls


@pytest.mark.parametrize("keyspace", ["one", "typed"])
def test_increments_need_no_read(gateway, keyspace):
    assert requests_of(gateway, gateway.connect(keyspace), "INCR n", "INCRBY n 5") == ([1, 6], ["incr"])


@pytest.mark.parametrize("keyspace", ["one", "typed"])
@pytest.mark.parametrize("value", ["007", "+7", "-0", "x", str(-LARGEST - 2)])
def test_an_increment_refuses_what_redis_refuses(gateway, keyspace, value):
    redis = gateway.connect(keyspace)
    assert redis(f"SET n {value}") == OK
    assert redis.pipeline("INCR n", "INCR n", "GET n") == [Fails("not an integer")] * 2 + [value.encode()]


def test_an_overflow_between_increments_that_cancel_each_other_is_noticed(gateway):
    redis = gateway.connect()
    assert redis(f"SET n {LARGEST}") == OK
    assert redis.pipeline("INCR n", "DECR n") == [Fails("overflow"), LARGEST - 1]


def test_a_pipeline_on_one_set_shares_a_commit(gateway):
    replies, calls = requests_of(gateway, gateway.connect("typed"), *(f"SADD s {number}" for number in range(300)))
    assert (replies, calls) == ([1] * 300, ["get_many", "txn"])


@pytest.mark.parametrize(
    ("keyspace", "count", "calls"),
    [
        ("typed", 1, ["get_many"]),
        ("typed", 8, ["get_many", "get_many"]),
        ("typed", 100, ["get_many", "txn"]),
        ("tags", 100, ["get_many"]),
        ("newest", 100, ["get_many"]),
    ],
)
def test_mget_is_one_read_and_at_most_one_check_under_the_highest_limit_on_values(keyspace, count, calls):
    with simulated_gateway(simulated_cluster(value_bytes=1 << 20)) as gateway:
        mget = " ".join(["MGET", *map(str, range(count))])
        assert requests_of(gateway, gateway.connect(keyspace), mget) == ([[None] * count], calls)


def test_commit_that_arrives_just_before_its_id_is_retired_reports_no_outdated_read():
    async def txn(**fields):
        if not lost:
            lost.update(fields)
            other.put("a", "conflicts with the retry")
            raise RequestTimeout("lost")
        if fields.get("retire"):
            other.delete("a")
            other.put("b", "written before the commit")
            await send(**lost)
            other.delete("a")
        return await send(**fields)

    cluster, lost = simulated_cluster(), {}
    other = cluster.client(keyspace="one")
    with simulated_gateway(cluster) as gateway:
        send, gateway.client.txn = gateway.client.txn, txn
        store = Store(gateway.service.gateway.users.anonymous, "one", 15_000, [0], RefusalLog(), gateway.service.clock)
        entries = {b"a": Entry(b"1", None, 0, is_observed=True, is_written=True), b"b": Entry(None, None, 0)}
        commit = gateway.loop.create_task(store.commit(entries, [b"b"], store.deadline()))
        gateway.connect().wait(commit.done)
        assert commit.result() == {}
