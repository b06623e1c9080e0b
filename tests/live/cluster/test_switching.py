"""``kvbus keyspace set --mode`` on real processes: applications keep running, and faults change nothing."""

import asyncio
import json
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from time import monotonic

import pytest

from kvbus import AsyncClient, Client
from kvbus.errors import ClientError
from kvbus.local.launch import readiness
from kvbus.testing.history import History, Operation
from kvbus.testing.linearizability import linearizability
from tests.live import polling
from tests.live.cluster_commands import run_on
from tests.live.http_gateway import http_gateway
from tests.live.local_cluster import local_cluster
from tests.live.redis_gateway import PATIENT, redis_gateway
from tests.live.threads import in_threads

pytestmark = pytest.mark.timeout(300)
DEADLINE_MS = 20_000
wait_for = partial(polling.wait_for, seconds=30, pause_seconds=0.01)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("switching")) as running:
        yield running


def switch(cluster, name, mode, *options, code=0):
    return run_on(cluster, "keyspace", "set", name, "--mode", mode, "--yes", *options, code=code)


def modes(cluster, name):
    replies = []
    for node in cluster.names:
        with cluster.connect(node) as wire:
            replies.append(wire.ask(op="hello", v=1)["keyspaces"][name]["mode"])
    return set(replies)


def is_whole(cluster):
    reports = [readiness(cluster.node(name).http) for name in cluster.names]
    return all(each.get("ready") and set(each["members"].values()) == {"up"} for each in reports)


@contextmanager
def repeating(*actions):
    """Call each action with 0, 1, 2, … in a thread of its own. No call may fail."""
    is_over, failures, calls = threading.Event(), [], dict.fromkeys(actions, 0)

    def run(action):
        for step in count():
            if is_over.wait(0.01):
                return
            try:
                action(step)
            except Exception as error:
                failures.append(f"{action}: {error!r}")
            calls[action] += 1

    with in_threads(is_over, [partial(run, action) for action in actions]):
        wait_for(lambda: all(calls.values()))
        yield calls
    assert failures == []


def test_clients_watches_and_the_gateway_follow_switches_in_both_directions(cluster):
    run_on(cluster, "keyspace", "add", "shop", "--typed", "--placement", "tags")
    seen, loop = {}, asyncio.new_event_loop()
    with (
        Client(cluster.addresses, keyspace="shop", deadline_ms=DEADLINE_MS) as client,
        Client(cluster.addresses, keyspace="shop") as watcher,
        watcher.watch(b"watched", beat_s=0.05) as changes,
        redis_gateway(cluster.addresses, "--db", "0=shop", *PATIENT) as gateway,
        gateway.client() as redis,
        http_gateway(cluster.addresses) as http,
    ):
        async_client = AsyncClient(cluster.addresses, keyspace="shop", deadline_ms=DEADLINE_MS)

        def blocking(step):
            client.put(b"watched", b"%d" % step)
            assert client.get(b"watched").value == b"%d" % step
            assert client.incr(b"counter") == step + 1

        def asynchronous(step):
            async def put_and_get():
                await async_client.put_many({b"a": b"%d" % step, b"b": b"%d" % step})
                return [reply.value for reply in await async_client.get_many([b"a", b"b"])]

            assert loop.run_until_complete(put_and_get()) == [b"%d" % step] * 2

        def over_redis(step):
            assert redis.set("redis", step)
            assert redis.get("redis") == b"%d" % step
            assert redis.incr("visits") == step + 1

        def over_http(step):
            assert http("PUT", "/v1/kv/shop/http", b"%d" % step).status == 204
            assert http("GET", "/v1/kv/shop/http").body == b"%d" % step

        def watch(step):
            while (change := next(changes)).key is not None:
                assert int(change.value) >= seen.get(change.key, 0)
                seen[change.key] = int(change.value)

        with repeating(blocking, asynchronous, over_redis, over_http, watch) as calls:
            for mode in ("cp", "ap", "cp"):
                switch(cluster, "shop", mode)
                before = dict(calls)
                wait_for(lambda before=before: all(calls[each] > before[each] + 3 for each in calls if each != watch))
                wait_for(lambda before=before: seen[b"watched"] > before[blocking])
        assert redis.set("lock", "me", nx=True)
        loop.run_until_complete(async_client.close())
        loop.close()


def register_history(cluster, keyspace):
    """Return the history of one key that is written and read through every node at the same time."""
    operations = []

    def access(number, client, step):
        operation = partial(Operation, client=number, key="register", start=monotonic(), outcome="ok")
        if step % 2:
            found = tuple(value.decode() for value in client.get("register").values)
            operations.append(operation(op="get", found=found, end=monotonic()))
        else:
            client.put("register", value := f"{number}-{step}")
            operations.append(operation(op="put", value=value, end=monotonic()))

    with ExitStack() as stack:
        connect = partial(Client, routing="direct", keyspace=keyspace, deadline_ms=DEADLINE_MS)
        clients = [stack.enter_context(connect(cluster.node(name).client)) for name in cluster.names]
        with repeating(*(partial(access, *each) for each in enumerate(clients))):
            wait_for(lambda: len(operations) >= 200)
    return History(tuple(sorted(operations, key=lambda each: each.start)), {})


@pytest.mark.parametrize("fault", ["killed command", "interrupted command", "killed member", "partition"])
def test_interrupted_switch_changes_nothing_and_can_be_repeated(cluster, fault):
    name, values = fault.replace(" ", "-"), {b"%d" % number: b"v" for number in range(20_000)}
    first, second = ("ap", "cp") if fault in ("killed command", "partition") else ("cp", "ap")
    run_on(cluster, "keyspace", "add", name, "--mode", first, "--typed")
    command = [sys.executable, "-m", "kvbus", "keyspace", "set", name, "--mode", second, "--yes"]
    with Client(cluster.addresses, keyspace=name, deadline_ms=DEADLINE_MS) as client, cluster.connect("n1") as wire:
        client.put_many(values)
        uncertain, sums = {b"counter"}, []

        def write(step):
            key, value = b"%d" % step, None if step % 2 else b"new"
            uncertain.add(key)
            try:
                reply = client.delete(key) if value is None else client.put(key, value)
            except ClientError:
                return
            if not reply.degraded:
                uncertain.remove(key)
                values[key] = value

        def increment(step):
            with suppress(ClientError):
                sums.append(client.incr(b"counter"))

        with repeating(write, increment) as calls:
            with subprocess.Popen([*command, "--dir", str(cluster.folder)], stderr=subprocess.PIPE, text=True) as run:
                wait_for(lambda: wire.ask(op="admin.switch_check").get("switching") == name)
                if fault == "killed member":
                    cluster.kill("n3")
                elif fault == "partition":
                    run_on(cluster, "partition", "n1,n2 | n3")
                else:
                    run.send_signal(signal.SIGKILL if fault == "killed command" else signal.SIGINT)
                message = run.communicate()[1]
            assert run.returncode
            assert fault == "killed command" or f"{name} keeps its mode" in message, message
            cluster.start("n3") if fault == "killed member" else run_on(cluster, "heal")
            wait_for(lambda: is_whole(cluster))
            assert modes(cluster, name) == {first}
            switch(cluster, name, second, "--siblings", "newest")
        assert modes(cluster, name) == {second}
        assert 0 < len(sums) <= int(client.get(b"counter").value) <= calls[increment]
        found = {entry.key: entry.value for entry in client.scan(with_values=True) if entry.key not in uncertain}
    assert found == {key: value for key, value in values.items() if value and key not in uncertain}
    if second == "cp":
        assert linearizability(register_history(cluster, name)).ok
    run_on(cluster, "keyspace", "drop", name, "--yes")


def test_round_trip_gives_the_same_dump_and_an_earlier_backup_can_be_restored(cluster, tmp_path):
    def dump(name):
        records = [json.loads(line) for line in run_on(cluster, "dump", "--ks", name).stdout.splitlines()]
        return [
            {field: each[field] for field in each if field not in ("ttl_ms", "dumped_at_ms", "dumped_from")}
            for each in records
            if "key" in each
        ]

    run_on(cluster, "keyspace", "add", "trip")
    with Client(cluster.addresses, keyspace="trip") as client:
        client.put_many({b"%d" % number: b"v" for number in range(100)})
        client.put(b"session", b"v", ttl_ms=3_600_000)
        client.put(b"cart", b"apple")
        client.put(b"cart", b"pear", ctx=b"")
        refused = switch(cluster, "trip", "cp", code=1)
        assert "siblings: cart\n" in refused.stderr
        client.put(b"cart", b"apple, pear", cl="all")
    before = dump("trip")
    run_on(cluster, "backup", str(tmp_path), "--ks", "trip")
    assert "linearizable" in run_on(cluster, "keyspace", "set", "trip", "--mode", "cp", "--preview").stdout
    assert "add --yes" in run_on(cluster, "keyspace", "set", "trip", "--mode", "cp", code=1).stderr
    assert modes(cluster, "trip") == {"ap"}
    switch(cluster, "trip", "cp")
    assert "kvbus keyspace set trip --mode ap" in run_on(cluster, "restore", str(tmp_path), code=1).stderr
    run_on(cluster, "restore", str(tmp_path), "--ks", "trip", "--into", "earlier")
    switch(cluster, "trip", "ap")
    assert dump("trip") == before
    assert len(before) == 102
    assert sorted(each["key"] for each in dump("earlier")) == sorted(each["key"] for each in before)


def test_dump_that_a_switch_to_cp_overtakes_names_the_switch(cluster):
    run_on(cluster, "keyspace", "add", "dumped")
    with Client(cluster.addresses, keyspace="dumped", deadline_ms=DEADLINE_MS) as client:
        # The dump reads large pages ahead, so it needs several of them to be overtaken.
        client.put_many({b"%d" % number: b"v" * 100 for number in range(20_000)}, raise_on_error=True)
    command = [sys.executable, "-m", "kvbus", "dump", "--ks", "dumped", "--dir", str(cluster.folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        # The dump waits while its output is not read.
        assert run.stdout.readline()
        switch(cluster, "dumped", "cp")
        message = run.communicate()[1]
    assert run.returncode == 1
    assert "dumped was switched to another mode during the dump" in message
