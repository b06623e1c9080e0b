"""The time and the memory that scripts and large values may take, on real processes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from random import Random
from time import monotonic, sleep

import pytest
import redis

from kvbus.local.toml_writer import toml_text
from tests.live.local_cluster import local_cluster
from tests.live.processes import GATEWAY_MIB, NODE_MIB, peak_mib
from tests.live.redis_gateway import PATIENT, SESSIONS, redis_gateway

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SETTINGS = toml_text({"keyspaces": {"default": {**SESSIONS, "value_bytes": 1 << 20}}})


def warm_up(client: redis.Redis) -> None:
    """Let the gateway start a worker and a spare one, so that the test does not measure Python's start-up."""
    assert client.eval("return 1", 0) == 1
    sleep(1)


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with (
        local_cluster(tmp_path_factory.mktemp("limits"), nodes=1, settings=SETTINGS) as cluster,
        redis_gateway(cluster.addresses) as running,
    ):
        yield running


@pytest.mark.parametrize(
    ("script", "limit"),
    [
        pytest.param("while true do end", "CPU time", id="loop"),
        pytest.param("while true do pcall(function() while true do end end) end", "CPU time", id="loop in pcall"),
        pytest.param("coroutine.wrap(function() while true do end end)()", "CPU time", id="loop in a coroutine"),
        pytest.param("return #string.rep(string.rep('x', 1e6), 2000)", "memory|CPU time", id="huge string"),
        pytest.param("return #string.rep('x', 2^31 - 1)", "memory|CPU time", id="huge string of single bytes"),
        pytest.param("return string.find(string.rep('a', 100), string.rep('a*', 30) .. 'b')", "CPU time", id="pattern"),
    ],
)
def test_a_runaway_script_fails_within_a_second_while_others_are_served(gateway, script, limit):
    def run_away() -> float:
        started_at = monotonic()
        with pytest.raises(redis.ResponseError, match=limit):
            hostile.eval(script, 0)
        return monotonic() - started_at

    with gateway.client() as hostile, gateway.client() as other, ThreadPoolExecutor(1) as pool:
        warm_up(hostile)
        runaway, latencies = pool.submit(run_away), []
        while not runaway.done():
            started_at = monotonic()
            assert other.set("plain", "value")
            assert other.eval("return redis.call('GET', KEYS[1])", 1, "plain") == b"value"
            latencies.append(monotonic() - started_at)
    print(f"\nerror after {runaway.result():.2f} s; {len(latencies)} other rounds, at most {max(latencies):.2f} s")
    assert runaway.result() < 1
    assert max(latencies) < 0.2
    assert limit != "CPU time" or len(latencies) > 5


def test_one_connection_cannot_occupy_all_workers(gateway):
    with gateway.client() as hostile, gateway.client() as other, ThreadPoolExecutor(1) as pool:
        warm_up(hostile)
        pipeline = hostile.pipeline(transaction=False)
        for number in range(8):
            pipeline.eval("while true do end", 1, f"key{number}")
        runaways, rounds, slowest = pool.submit(pipeline.execute, raise_on_error=False), 0, 0.0
        while not runaways.done():
            started_at = monotonic()
            rounds += other.eval("return 1", 0)
            slowest = max(slowest, monotonic() - started_at)
    assert slowest < 1
    assert rounds > 50
    assert all(isinstance(reply, redis.ResponseError) for reply in runaways.result())


def test_large_values_and_a_large_hash_stay_within_the_documented_memory(tmp_path):
    def value(number: int) -> bytes:
        return Random(number).randbytes(500_000)

    with (
        local_cluster(tmp_path, settings=SETTINGS) as cluster,
        redis_gateway(cluster.addresses, *PATIENT) as gateway,
        gateway.client() as client,
    ):
        batches = [range(first, first + 100) for first in range(0, 1000, 100)]
        for numbers in batches:
            pipeline = client.pipeline(transaction=False)
            for number in numbers:
                pipeline.set(f"page:{number}", value(number))
            assert all(pipeline.execute())
        for numbers in batches:
            pipeline = client.pipeline(transaction=False)
            for number in numbers:
                pipeline.get(f"page:{number}")
            assert [page == value(number) for number, page in zip(numbers, pipeline.execute(), strict=True)] == [
                True
            ] * 100
        fields = {b"field:%d" % number: b"%032d" % number for number in range(10_000)}
        assert client.hset("hash", mapping=fields) == len(fields)
        for number in range(1, 51):
            assert client.eval("return redis.call('HINCRBY', KEYS[1], 'hits', 1)", 1, "hash") == number
        assert client.hgetall("hash") == {**fields, b"hits": b"50"}
        nodes_mib, gateway_mib = [*map(peak_mib, cluster.pids)], peak_mib(gateway.process.pid)
    print(f"\nnodes: {nodes_mib} MiB; gateway: {gateway_mib} MiB")
    assert max(nodes_mib) < NODE_MIB
    assert gateway_mib < GATEWAY_MIB
