"""The time and the memory that scripts and large values may take, on real processes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from time import sleep

import pytest
import redis
import tomli_w

from kvbus.gateway.redis.scripts.pool import MAX_WORKERS
from tests.live.local_cluster import local_cluster
from tests.live.processes import GATEWAY_MIB, NODE_MIB, children, cpu_seconds, peak_mib
from tests.live.redis_gateway import PATIENT, SESSIONS, redis_gateway

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SETTINGS = tomli_w.dumps({"keyspaces": {"default": {**SESSIONS, "value_bytes": 1 << 20}}})


def warm_up(client: redis.Redis) -> None:
    """Let the gateway start a worker and a spare one, so that the test does not measure Python's start-up."""
    assert client.eval("return 1", 0) == 1
    sleep(1)


def worker_cpu_seconds(gateway) -> dict[int, float]:
    seconds = {}
    for pid in children(gateway.process.pid):
        # A worker that exceeds its time is killed.
        with suppress(FileNotFoundError, ProcessLookupError):
            seconds[pid] = cpu_seconds(pid)
    return seconds


def is_running_away(before: dict[int, float], now: dict[int, float]) -> bool:
    return any(now.get(pid, 0) > seconds for pid, seconds in before.items())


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
def test_a_runaway_script_fails_within_a_cpu_second_while_others_are_served(gateway, script, limit):
    with gateway.client() as hostile, gateway.client() as other, ThreadPoolExecutor(1) as pool:
        warm_up(hostile)
        before, used, rounds = worker_cpu_seconds(gateway), {}, 0
        runaway = pool.submit(hostile.eval, script, 0)
        while not runaway.done():
            was_running = is_running_away(before, used := used | worker_cpu_seconds(gateway))
            assert other.set("plain", "value")
            assert other.eval("return redis.call('GET', KEYS[1])", 1, "plain") == b"value"
            rounds += was_running and not runaway.done()
    with pytest.raises(redis.ResponseError, match=limit):
        runaway.result()
    assert all(seconds - before.get(pid, 0) < 1 for pid, seconds in used.items())
    # At least one round began and ended while the script was running.
    assert limit != "CPU time" or rounds


def test_one_connection_cannot_occupy_all_workers(gateway):
    with gateway.client() as hostile, gateway.client() as other, ThreadPoolExecutor(1) as pool:
        warm_up(hostile)
        pipeline = hostile.pipeline(transaction=False)
        for number in range(2 * MAX_WORKERS):
            pipeline.eval("while true do end", 1, f"key{number}")
        runaways, rounds = pool.submit(pipeline.execute, raise_on_error=False), 0
        while not runaways.done():
            rounds += other.eval("return 1", 0)
    # A script that had to wait for a free worker would run once for each runaway at most.
    assert rounds > 2 * len(runaways.result())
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
