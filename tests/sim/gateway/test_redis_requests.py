"""The gateway sends no request that a command does not need."""

import pytest

from tests.sim.redis_gateway import simulated_cluster, simulated_gateway
from tests.sim.redis_replies import OK, Fails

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
@pytest.mark.parametrize("value", ["007", "+7", "-0", "x"])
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


def test_mget_of_100_keys_is_one_request_under_the_highest_limit_on_values():
    with simulated_gateway(simulated_cluster(value_bytes=1 << 20)) as gateway:
        mget = " ".join(["MGET", *map(str, range(100))])
        assert requests_of(gateway, gateway.connect("typed"), mget) == ([[None] * 100], ["get_many"])
