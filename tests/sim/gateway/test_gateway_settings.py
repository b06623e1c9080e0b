"""The gateway checks that its keyspace settings are current before it refuses a request because of them."""

import asyncio

import pytest
from starlette.requests import Request

from kvbus.errors import RequestTimeout
from kvbus.gateway.http import keys
from kvbus.gateway.http.operation import Call
from kvbus.gateway.users import User
from tests.sim.support.redis_gateway import STOPPED_CLOCK, AwaitableClient, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, QUEUED, Fails, raising

AP, TYPED_AP = {"mode": "ap", "conflicts": "newest"}, {"mode": "ap", "typed": True}
CP, ONE = {"mode": "cp"}, {"mode": "cp", "placement": "one"}
TYPED = ONE | {"typed": True}


@pytest.fixture(scope="module")
def cluster():
    return simulated_cluster()


def recreate(cluster, settings):
    with cluster.client() as client:
        client.admin("drop_keyspace", {"name": "tags"})
        client.admin("keyspace", {"name": "tags", **settings})
    cluster.sleep(3)


@pytest.mark.parametrize(
    ("before", "after", "commands", "replies"),
    [
        (AP, TYPED, ["HSET h f 1", "HGET h f"], [1, b"1"]),
        (ONE, TYPED, ["SET a 1", "MULTI", "INCR a", "HSET h f 1", "EXEC"], [OK, OK, QUEUED, QUEUED, [2, 1]]),
        (AP, ONE, ["SET k 1 NX"], [OK]),
        (AP, ONE, ["INCR n", "INCR n"], [1, 2]),
        (AP, ONE, ["WATCH k"], [OK]),
        (AP, ONE, ["MULTI", "EXEC"], [OK, []]),
        (CP, ONE, ["MSET a 1 b 2"], [OK]),
        (TYPED, AP, ["SET k 1", "GET k"], [OK, b"1"]),
        (TYPED, AP, ["EXISTS k"], [0]),
        (TYPED, ONE, ["WATCH k"], [OK]),
        (TYPED, ONE, ["HSET h f 1"], [Fails("needs a typed keyspace")]),
        (TYPED, TYPED_AP, ["INCR n", "INCR n"], [1, 2]),
        (ONE, AP, ["SETNX k 1"], [Fails("SETNX needs a CP keyspace")]),
        (ONE, CP, ["SET a 1", "SET b 2"], [OK, OK]),
        (ONE, CP, ["MSET a 1 b 2"], [Fails("^CROSSSLOT")]),
    ],
)
def test_the_first_redis_command_follows_the_new_settings(cluster, before, after, commands, replies):
    recreate(cluster, before)
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect("tags")
        assert redis("GET", "k") is None
        recreate(cluster, after)
        assert redis.pipeline(*commands) == replies


def test_a_refusal_stands_if_no_node_describes_the_keyspace(cluster):
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect("default")
        assert redis("GET", "k") is None
        gateway.client.before["hello"] = raising(RequestTimeout("no reply"))
        assert redis("HSET", "h", "f", 1) == Fails("needs a typed keyspace")
        assert not gateway.client.before


@pytest.mark.parametrize(
    ("before", "after", "operation", "arguments", "status"),
    [
        (AP, CP, keys.DELETE, {"If-Match": '"rev-0"'}, 204),
        (TYPED, AP, keys.GET, {}, 200),
        (AP, TYPED_AP, keys.GET, {"key": b"set"}, 200),
    ],
)
def test_the_first_http_request_follows_the_new_settings(cluster, before, after, operation, arguments, status):
    async def run(client):
        user = User("shop", AwaitableClient(client), clock=STOPPED_CLOCK)
        await user.describe()
        recreate(cluster, after)
        if operation is keys.GET:
            client.put("k", "1")
        if after.get("typed"):
            client.add("set", "a")
        call = Call(Request({"type": "http", "headers": []}), user, {"keyspace": "tags", "key": b"k", **arguments})
        return (await operation.handle(call)).status_code

    recreate(cluster, before)
    with cluster.client(keyspace="tags") as client:
        assert asyncio.run(run(client)) == status


@pytest.mark.parametrize("settings", [TYPED, TYPED_AP])
def test_redis_commands_follow_the_value_limit_at_once(cluster, settings):
    recreate(cluster, settings)
    page, fields = bytes(1 << 20), [word for number in range(10_000) for word in (f"field {number}", number)]
    advice = "kvbus keyspace set tags --value-bytes 1048576$"
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect("tags")
        assert redis("SET", "page", page) == Fails(advice)
        with cluster.client() as client:
            client.admin("keyspace", {"name": "tags", "value_bytes": 20_000})
            assert redis("HSET", "index", *fields) == Fails(f"may have 20000 bytes.*{advice}")
            client.admin("keyspace", {"name": "tags", "value_bytes": 1 << 20})
        assert redis("HSET", "index", *fields) == 10_000
        assert redis.pipeline("HSET index more 1", "HLEN index") == [1, 10_001]
        assert redis.pipeline(("SET", "page", page), "EXPIRE page 60", "GET page") == [OK, 1, page]
        assert redis("SET", "page", page + b"!") == Fails("store less$")


def test_keyspace_above_its_quota_replies_oom_only_to_commands_that_store_data(cluster):
    recreate(cluster, TYPED)
    with simulated_gateway(cluster) as gateway, cluster.client() as client:
        redis = gateway.connect("tags")
        assert redis("MSET", "a", bytes(5000), "b", 1, "c", 1) == OK
        client.admin("keyspace", {"name": "tags", "quota_bytes": 1})
        cluster.sleep(0.5)
        assert redis("SET", "b", 2) == Fails("^OOM keyspace tags stores")
        assert redis("INCR", "b") == Fails("^OOM")
        assert [redis("GET", "b"), redis("DEL", "c")] == [b"1", 1]
