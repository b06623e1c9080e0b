"""An application under test cannot escape the faults of the fixture, whichever client it uses."""

import asyncio
import json
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from redis import Redis

from kvbus import AsyncClient, Client, NoQuorum
from kvbus.contrib.expiring_values import connect
from kvbus.errors import ConfigError
from kvbus.local.launch import StartError

KEYSPACES = {"bank": "cp", "wishes": {"typed": True}}
USERS = [f"user{number}" for number in range(30)]
only_real = pytest.mark.parametrize("shared", ["real"], indirect=True)
only_simulated = pytest.mark.parametrize("shared", ["sim"], indirect=True)


@pytest.fixture(scope="module", params=["real", "sim"])
def shared(request, kvbus_cluster_factory):
    with kvbus_cluster_factory(mode=request.param, keyspaces=KEYSPACES) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    yield shared
    shared.reset()


def test_client_from_a_url_stays_on_its_side(cluster):
    with connect(cluster.url("n1", keyspace="bank")) as lone, Client.from_url(cluster.url(keyspace="bank")) as free:
        lone.put("seat", "free")
        with cluster.partition("n1 | n2,n3"):
            cluster.sleep(6)
            for user in USERS:
                with pytest.raises(NoQuorum):
                    lone.put(user, "anna")
            with pytest.raises(NoQuorum):
                lone.get("seat")
            cluster.client("n2", keyspace="bank").put("seat", "ben")
        cluster.wait_converged()
        assert free.get("seat").value == b"ben"


def test_asyncio_client_from_a_url_stays_on_its_side(cluster):
    async def write():
        async with AsyncClient.from_url(cluster.url("n1")) as client:
            return [(await client.put(user, "v")).degraded for user in USERS]

    with cluster.partition("n1 | n2,n3"):
        cluster.sleep(3)
        assert all(asyncio.run(write()))


@only_real
def test_gateways_stay_on_their_sides_and_reveal_a_lost_update(cluster):
    gateways = [cluster.gateway(name, keyspace="wishes") for name in ("n1", "n2")]
    with Redis.from_url(gateways[0].redis_url) as phone, Redis.from_url(gateways[1].redis_url) as laptop:
        with cluster.partition("n1 | n2,n3"):
            cluster.sleep(3)
            for user in USERS:
                for redis, item in ((phone, "bike"), (laptop, "kite")):
                    redis.set(f"lossy:{user}", json.dumps([*json.loads(redis.get(f"lossy:{user}") or "[]"), item]))
                    redis.sadd(user, item)
        cluster.wait_converged()
        assert [len(json.loads(phone.get(f"lossy:{user}"))) for user in USERS] == [1] * len(USERS)
        assert [phone.scard(user) for user in USERS] == [2] * len(USERS)
    with urlopen(f"{gateways[0].http_url}/healthz") as response:
        assert response.status == 200
    cluster.reset()
    with pytest.raises(URLError):
        urlopen(f"{gateways[0].http_url}/healthz")


@only_real
def test_gateway_that_cannot_start_reports_why(cluster):
    with pytest.raises(StartError, match="needs the keyspace 'missing'"):
        cluster.gateway("n1", keyspace="missing")


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_delay_affects_every_get(cluster, keyspace):
    client = cluster.client(keyspace=keyspace)
    client.put("k", "v")
    for _ in range(20):
        client.get("k")
        cluster.sleep(0.02)
    with cluster.delay("* -> *", ms=50):
        for _ in range(10):
            started_at = cluster.now()
            client.get("k")
            assert cluster.now() - started_at >= 0.1


def test_drop_loses_some_messages_until_it_ends(cluster):
    client = cluster.client("n1")
    with cluster.drop("n1 -> *", chance=0.7):
        assert any(client.put(user, "v").degraded for user in USERS)
    cluster.wait_converged()
    assert not client.put("k", "v", cl="all").degraded


def test_network_partition_holds_while_another_fault_ends(cluster):
    with cluster.partition("n1 | n2,n3"):
        with cluster.delay("n2 -> n3", ms=10), cluster.drop("n2 -> n3", chance=0.1):
            cluster.sleep(3)
            cluster.client("n1").put("k", "v")
        cluster.sleep(1)
        assert cluster.client("n2").get("k").values == []


def test_reset_ends_faults_and_removes_keys_and_history(cluster):
    cluster.recorded_client("n2", keyspace="bank").put("k", "v")
    cluster.client("n2", keyspace="wishes").add("k", "member")
    cluster.partition("n1 | n2,n3")
    cluster.client("n1").put("k", "v")
    cluster.kill("n2")
    cluster.pause("n3")
    cluster.reset()
    client = cluster.client("n1")
    assert [list(client.scan(keyspace=name)) for name in ("default", *KEYSPACES)] == [[], [], []]
    assert not client.put("k", "v", cl="all").degraded
    assert not cluster.history().operations


def test_reset_forgets_idempotency_ids(cluster):
    for _ in range(2):
        client = cluster.client("n1", keyspace="bank")
        client.transact(lambda transaction: transaction.put("order", "anna"), id="order-1")
        with client.pipeline() as batch:
            for number in range(600):
                batch.incr("visits", id=str(number), deadline_ms=30_000)
        assert (client.get("order").value, client.get("visits").value) == (b"anna", b"600")
        cluster.kill("n2")
        cluster.reset()


@only_simulated
def test_simulated_cluster_names_the_mode_that_a_call_needs(cluster):
    client = cluster.client()
    for call in (
        cluster.gateway,
        client.watch,
        lambda: client.lock("name", ttl_ms=1000),
    ):
        with pytest.raises(ConfigError, match="--kvbus-mode real"):
            call()


def test_factory_names_an_unknown_setting(kvbus_cluster_factory):
    with pytest.raises(pytest.UsageError, match="does not accept 'node'"):
        kvbus_cluster_factory(node=3)
