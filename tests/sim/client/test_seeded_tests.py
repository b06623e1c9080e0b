"""The seed controls the application's clocks, its randomness and the faults, and a failure prints a timeline."""

import asyncio
import logging
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from time import monotonic

import anyio
import freezegun
import pytest
import time_machine
from anyio.to_thread import run_sync
from hypothesis import given, settings, strategies

from kvbus import ConfigError, Conflict, RequestTimeout
from kvbus.sim.clock import WALL_EPOCH_MS
from kvbus.testing import Cluster
from kvbus.testing.harness import virtual_time
from kvbus.testing.harness.virtual_time import SimulationStalled

KEYSPACES = {"bank": {"mode": "cp", "placement": "one"}, "likes": {"typed": True}}
pytestmark = [pytest.mark.tier("nightly"), pytest.mark.kvbus(mode="sim", keyspaces=KEYSPACES)]


def real_seconds():
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def clock_readings():
    walls = [time.time(), time.time_ns() / 1e9, datetime.now(UTC).timestamp()]
    others = [time.monotonic(), time.monotonic_ns() / 1e9, time.perf_counter(), time.perf_counter_ns() / 1e9]
    return [wall - WALL_EPOCH_MS / 1000 for wall in walls] + others


@pytest.mark.parametrize("clocks", ["today", "virtual"])
def test_all_clocks_agree_after_every_kind_of_wait(kvbus_cluster_factory, clocks):
    async def read_loop():
        return asyncio.get_running_loop().time()

    kvbus_cluster = kvbus_cluster_factory(mode="sim", clocks=clocks)
    origins = [0 if clocks == "virtual" else each - kvbus_cluster.now() for each in clock_readings()]
    waits = [
        lambda: asyncio.run(asyncio.sleep(2)),
        lambda: kvbus_cluster.sleep(1),
        lambda: kvbus_cluster.client().put("k", "v"),
        lambda: kvbus_cluster.world.timeline.run(1),
        lambda: time.sleep(0.01),
    ]
    for wait in waits:
        before = kvbus_cluster.now()
        wait()
        assert kvbus_cluster.now() > before
        assert clock_readings() == pytest.approx([each + kvbus_cluster.now() for each in origins], abs=1e-5)
        assert asyncio.run(read_loop()) == pytest.approx(time.monotonic(), abs=1e-5)


def test_no_clock_goes_back_when_a_cluster_starts(kvbus_cluster_factory):
    for _ in range(2):
        before = clock_readings()
        with kvbus_cluster_factory(mode="sim", nodes=1) as cluster:
            assert all(now >= earlier for now, earlier in zip(clock_readings(), before, strict=True))
            cluster.sleep(5)


def test_a_clock_that_was_bound_at_import_follows_virtual_time(kvbus_cluster):
    started_at = monotonic()
    kvbus_cluster.sleep(5)
    assert monotonic() - started_at == pytest.approx(5)


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize(
    ("read", "wait"),
    [
        (lambda: datetime.now(UTC).timestamp(), lambda: time.sleep(0.01)),
        (lambda: datetime.now(UTC).timestamp(), lambda: threading.Event().wait(0.01)),
        (lambda: float(time.time()), lambda: select.select([], [], [], 0.01)),
        (monotonic, lambda: None),
        (monotonic, lambda: time.sleep(0)),
    ],
    ids=["sleep", "event", "select", "spin", "yield"],
)
def test_a_wait_with_a_deadline_ends(kvbus_cluster_factory, read, wait, in_thread):
    def wait_for_deadline():
        while read() < deadline and not is_abandoned():
            wait()

    def is_abandoned():
        return real_seconds() > abandoned_at

    kvbus_cluster_factory(mode="sim", nodes=1)
    deadline, abandoned_at = read() + 0.05, real_seconds() + 30
    with ThreadPoolExecutor(1) as pool:
        pool.submit(wait_for_deadline).result() if in_thread else wait_for_deadline()
    assert read() >= deadline


@pytest.mark.parametrize("clocks", ["loop", "real"])
def test_the_marker_keeps_the_clocks_real(kvbus_cluster_factory, clocks):
    before = time.time()
    kvbus_cluster_factory(mode="sim", nodes=1, clocks=clocks).sleep(1000)
    assert before <= time.time() < before + 500
    assert real_seconds() <= monotonic() <= real_seconds()


@pytest.mark.parametrize(("clocks", "expires"), [("virtual", True), ("loop", True), ("real", False)])
def test_a_blocking_sleep_uses_up_a_timeout_unless_the_loop_is_on_real_time(kvbus_cluster_factory, clocks, expires):
    async def main():
        with suppress(TimeoutError):
            async with asyncio.timeout(60) as timeout:
                cluster.sleep(61)
                await asyncio.sleep(0.01)
        return timeout.expired()

    cluster = kvbus_cluster_factory(mode="sim", nodes=1, clocks=clocks)
    assert asyncio.run(main()) is expires


@pytest.mark.parametrize("freeze", [freezegun.freeze_time, lambda when: time_machine.travel(when, tick=False)])
def test_a_time_that_the_test_sets_wins(kvbus_cluster_factory, freeze):
    when = datetime(2001, 2, 3, tzinfo=UTC)
    cluster = kvbus_cluster_factory(mode="sim", nodes=1, clocks="virtual")
    with freeze(when):
        cluster.sleep(1)
        assert time.time() == when.timestamp()
    assert clock_readings() == pytest.approx([cluster.now()] * 7, abs=1e-5)


def freeze_time(when):
    """Exempt pytest's clock, which freezegun would otherwise move while pytest times the setup and the teardown."""
    return freezegun.freeze_time(when, ignore=["_pytest.timing"])


@pytest.fixture(params=[freeze_time, lambda when: time_machine.travel(when, tick=False)])
def frozen_at(request):
    with request.param(when := datetime(2001, 2, 3, tzinfo=UTC)):
        yield when


def test_a_time_that_an_earlier_fixture_has_set_wins(frozen_at, kvbus_cluster):
    asyncio.run(asyncio.sleep(1))
    assert time.time() == frozen_at.timestamp()


def test_a_loop_in_another_thread_stays_on_real_time(kvbus_cluster):
    thread = threading.Thread(target=asyncio.run, args=(asyncio.sleep(0.01),), daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()


@pytest.mark.asyncio
@settings(max_examples=3, deadline=timedelta(seconds=30), database=None)
@given(value=strategies.binary(max_size=4))
async def test_each_example_of_hypothesis_has_its_own_cluster_and_a_real_deadline(kvbus_cluster_factory, value):
    with kvbus_cluster_factory(mode="sim", nodes=1, clocks="virtual") as cluster:
        async with cluster.async_client() as client:
            await client.put("k", value, ttl_ms=60_000)
            await asyncio.sleep(31)
            assert (await client.get("k")).value == value
            assert time.monotonic() == cluster.now()


def test_time_stands_still_for_an_anyio_thread_with_its_own_limiter(kvbus_cluster):
    async def main():
        async with asyncio.timeout(0.001):
            await run_sync(time.sleep, 0.02, limiter=anyio.CapacityLimiter(1))

    started_at = kvbus_cluster.now()
    asyncio.run(main())
    assert kvbus_cluster.now() == started_at


def test_threads_share_the_simulator_with_faults_and_asyncio_clients(kvbus_cluster):
    def count():
        with kvbus_cluster.client("n1", keyspace="bank") as client:
            return [client.incr("ticket") for _ in range(10)]

    async def count_in_loop(client):
        return [await client.incr("ticket") for _ in range(10)]

    async def main():
        async with kvbus_cluster.async_client("n2", keyspace="bank") as client:
            await client.ping()
            return await asyncio.gather(count_in_loop(client), *(asyncio.to_thread(count) for _ in range(4)))

    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(count) for _ in range(4)]
        while not all(future.done() for future in futures):
            with kvbus_cluster.delay("n1 -> n2", ms=1):
                kvbus_cluster.sleep(0.001)
    # The debug mode rejects a future that another thread completes.
    tickets = [future.result() for future in futures] + asyncio.run(main(), debug=True)
    assert sorted(ticket for each in tickets for ticket in each) == list(range(1, 91))


@pytest.mark.asyncio
async def test_a_thread_for_which_the_loop_blocks_still_gets_its_reply(kvbus_cluster, monkeypatch):
    monkeypatch.setattr(virtual_time, "_BLOCKED_LOOP_SECONDS", 0.01)
    async with kvbus_cluster.async_client() as client:
        await client.put("k", "v")
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(kvbus_cluster.client().get, "k").result(10).value == b"v"


@pytest.mark.asyncio
async def test_a_worker_thread_can_advance_the_time_of_an_asyncio_client(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        await client.ping()
        started_at, reply = kvbus_cluster.now(), client.put("k", "v")
        await asyncio.to_thread(kvbus_cluster.sleep, 2)
        assert reply.done()
        assert kvbus_cluster.now() == pytest.approx(started_at + 2)


@pytest.mark.asyncio
async def test_a_timer_from_before_the_cluster_keeps_its_remaining_time(kvbus_cluster_factory):
    timer = asyncio.get_running_loop().create_future()
    timer.get_loop().call_later(20, timer.set_result, None)
    cluster = kvbus_cluster_factory(mode="sim", nodes=1, time_limit_s=30)
    started_at = cluster.now()
    await timer
    assert 0 < cluster.now() - started_at <= 20


def test_an_idle_socket_is_named(kvbus_cluster):
    async def main():
        async with await asyncio.start_server(lambda *_: None, "127.0.0.1", 0), kvbus_cluster.async_client() as client:
            await client.ping()

    with pytest.raises(SimulationStalled, match=r"the socket at \('127.0.0.1', \d+\)"):
        asyncio.run(main())


@pytest.mark.parametrize("node", ["n1", None])
def test_only_the_reply_to_the_next_applied_write_is_lost(kvbus_cluster, node):
    client = kvbus_cluster.client(node, keyspace="bank", deadline_ms=1000)
    kvbus_cluster.lose_next_reply()
    assert client.get("k").value is None
    with pytest.raises(Conflict):
        client.cas("k", "v", rev=7)
    with pytest.raises(RequestTimeout):
        client.incr("k")
    assert client.incr("k") == 2
    kvbus_cluster.lose_next_reply()
    kvbus_cluster.reset()
    assert kvbus_cluster.client(keyspace="bank").incr("k") == 1


def faults_of(cluster):
    return [line.partition("FAULT")[2].strip() for line in cluster.journal.render().splitlines() if "FAULT" in line]


@pytest.mark.parametrize(
    ("kind", "word"),
    [("lost_reply", "lost"), ("partition", "partition"), ("hang", "hung"), ("kill", "killed"), ("delay", "delay")],
)
def test_each_kind_of_fault_occurs_alone_and_the_cluster_recovers(kvbus_cluster, kind, word):
    clients = [kvbus_cluster.client(name, deadline_ms=1000) for name in kvbus_cluster.names]
    with kvbus_cluster.random_faults(kind):
        while not faults_of(kvbus_cluster):
            with suppress(RequestTimeout):
                clients[0].put("k", "v")
        kvbus_cluster.sleep(0.9)
    assert word in faults_of(kvbus_cluster)[0]
    for number, client in enumerate(clients, 1):
        assert not client.put("k", "v", w=3).degraded
        assert client.incr("k", keyspace="bank") == number
    faults = faults_of(kvbus_cluster)
    kvbus_cluster.sleep(10)
    assert faults_of(kvbus_cluster) == faults


def test_impossible_faults_are_named(kvbus_cluster_factory):
    cluster = kvbus_cluster_factory(mode="sim", nodes=1)
    with (
        pytest.raises(ConfigError, match="fault 'crash'; choose from lost_reply, hang, kill"),
        cluster.random_faults("crash"),
    ):
        pass
    with pytest.raises(ConfigError, match="cannot have the fault 'partition'"), cluster.random_faults("partition"):
        pass


def test_the_faults_of_real_mode_follow_a_timer(kvbus_cluster, monkeypatch):
    """The methods that a real cluster inherits run against the simulator here."""
    for name in ("_random_script", "_play", "_fault_kinds", "lose_next_reply"):
        monkeypatch.setattr(type(kvbus_cluster), name, getattr(Cluster, name))
    for module in ("cluster", "random_faults"):
        monkeypatch.setattr(f"kvbus.testing.harness.{module}.FAULT_SECONDS", (0.001, 0.002))
    with pytest.raises(ConfigError, match="cannot lose a reply"):
        kvbus_cluster.lose_next_reply()
    with (
        pytest.raises(ConfigError, match="cannot have the fault 'lost_reply'"),
        kvbus_cluster.random_faults("lost_reply"),
    ):
        pass
    with pytest.warns(RuntimeWarning, match="omits 'lost_reply'"), kvbus_cluster.random_faults():
        assert faults_of(kvbus_cluster)
    with kvbus_cluster.random_faults("kill"):
        while sum("killed" in fault for fault in faults_of(kvbus_cluster)) < 4:
            threading.Event().wait(0.001)


def test_the_timeline_marks_what_matters(kvbus_cluster):
    async def main():
        async with kvbus_cluster.async_client("n2") as client:
            await client.put_many({f"k{number}": "v" for number in range(100)})
            future = client.get("unanswered")
            timeline = kvbus_cluster.journal.render()
            await future
            return timeline

    client = kvbus_cluster.client("n1", deadline_ms=1000)
    kvbus_cluster.lose_next_reply()
    with suppress(RequestTimeout):
        client.incr("wallet", -5, keyspace="bank")
    with kvbus_cluster.partition("n1 | n2,n3"):
        client.put("cart", "beer")
        client.incr("post", keyspace="likes")
    logging.getLogger("shop").warning("%d left", 3)
    kvbus_cluster.wait_converged()
    lines = [" ".join(line[10:].split()) for line in asyncio.run(main()).splitlines()]
    assert [line.partition(" after ")[0] for line in lines[:8]] == [
        "FAULT a write of client 1 at n1 is applied, but its reply is lost",
        "UNKNOWN client 1 at n1: incr bank:wallet by=-5 -> timeout",
        "FAULT network: partition n1 | n2,n3",
        "DEGRADED client 1 at n1: put default:cart b'beer' -> ok",
        "DEGRADED client 1 at n1: incr likes:post -> 1",
        "FAULT network: healed",
        "WARNING shop: 3 left",
        "(ordinary calls before this line are omitted)",
    ]
    assert lines[-2].startswith("client 2 at n2: put default:k99 b'v' -> ok")
    assert lines[-1].startswith("PENDING client 2 at n2: get default:unanswered")


def test_the_timeline_uses_the_names_of_the_client_and_fits_a_terminal(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="bank")
    client.incr("bill", id="once")
    client.txn(expect={"seat": 0}, put={f"row{number}": "anna" for number in range(50)}, delete=["hold"])
    list(client.scan("row"))
    client.add("tags", "red", keyspace="likes")
    client.set_fields("user", {"name": "anna"}, keyspace="likes")
    timeline = kvbus_cluster.journal.render(80)
    assert max(map(len, timeline.splitlines())) <= 80
    for call in (
        "incr bank:bill id=b'once' -> 1",
        "txn bank expect={seat: 0} put={row0: b'anna', row1: b'anna', row2: b'anna' and 47 more} delete=[hold] -> ok",
        "scan bank:row -> row0, row1, row10 and 47 more",
        "add likes:tags b'red' -> ok",
        "set_fields likes:user {b'name': b'anna'} -> ok",
    ):
        assert call in " ".join(timeline.split())
