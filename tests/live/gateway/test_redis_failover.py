"""Redis clients during node failures and network partitions."""

import json
import os
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count
from random import Random, randrange
from threading import Event
from time import monotonic, sleep

import pytest
import redis

from kvbus.testing import Recorder, linearizability
from kvbus.testing.harness.real import RealCluster
from tests.live.redis_gateway import (
    SESSIONS,
    Visitor,
    express_server,
    ioredis_command,
    redis_gateway,
    running,
)
from tests.programs import output_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

DEADLINE_MS = os.environ.get("KVBUS_TEST_REDIS_DEADLINE_MS", "4500")
"""This is the default deadline. A busy machine needs a longer one."""
KEYSPACES = {
    "default": SESSIONS,
    "cache": {"mode": "ap", "conflicts": "newest"},
    "tags": {"mode": "cp", "placement": "tags"},
}


@pytest.fixture(scope="module")
def nodes():
    with closing(RealCluster(3, KEYSPACES)) as cluster:
        yield cluster


def repeat_until(stop: Event, step) -> int:
    """Call ``step`` with 1, 2 and so on, and return the number of calls."""
    for number in count(1):
        step(number)
        if stop.wait(0.02):
            return number
    raise AssertionError


def test_clients_notice_no_error_while_nodes_are_killed_in_turn(nodes):
    stop, visitors = Event(), []
    with ExitStack() as stack:
        gateway = stack.enter_context(
            redis_gateway(nodes.addresses, "--db", "1=cache", "--redis-deadline-ms", DEADLINE_MS)
        )
        port = stack.enter_context(express_server(gateway))
        python, cache = (stack.enter_context(gateway.client(db=number)) for number in (0, 1))
        ioredis = stack.enter_context(running(ioredis_command(gateway), stdin=subprocess.PIPE))
        load = ("-l", "-t", "set,get,incr", "-n", "500", "-c", "8", "-P", "4", "-r", "1000", "--csv")
        benchmarks = [
            stack.enter_context(running(gateway.command("redis-benchmark", *each), stdout=subprocess.DEVNULL))
            for each in (load, (*load[:2], "set,get", *load[3:], "--dbnum", "1"))
        ]

        def browse(number: int) -> None:
            visitors.append([Visitor(port), 0])
            for each in (visitors[-1], visitors[number // 2]):
                each[1] += 1
                assert each[0].visit() == each[1]

        def use_redis_py(number: int) -> None:
            assert python.set(f"lock:{number}", "anna", nx=True, px=600_000)
            assert python.pipeline().incr("python").get(f"lock:{number}").execute() == [number, b"anna"]
            assert cache.set("page", number, ex=600)
            assert cache.get("page") == b"%d" % number

        def use_redis_cli(number: int) -> None:
            assert output_of(*gateway.command("redis-cli", "incr", "cli")) == str(number)

        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(stop.set)
        loops = {step.__name__: pool.submit(repeat_until, stop, step) for step in (browse, use_redis_py, use_redis_cli)}
        for name in nodes.names * 2:
            sleep(2)
            nodes.kill(name)
            sleep(3)
            nodes.start(name)
            nodes.wait_linked()
        stop.set()
        rounds = {name: loop.result() for name, loop in loops.items()}
        # redis-benchmark exits at its first error reply.
        assert [each.poll() for each in benchmarks] == [None, None]
        summary = json.loads(ioredis.communicate(timeout=30)[0])
        print(f"\nrounds: {rounds}; ioredis: {summary}; sessions: {len(visitors)}")
        assert summary["errors"] == []
        assert min(summary["rounds"], *rounds.values()) > 2 * len(nodes.names)
        assert [visitor.visit() for visitor, _ in visitors] == [views + 1 for _, views in visitors]


class HistoryClient:
    """A Redis client that records its commands as operations on registers."""

    def __init__(self, client: redis.Redis, number: int, recorder: Recorder, seed: int) -> None:
        self._client, self._number, self._recorder = client, number, recorder
        self._random = Random(seed + number)
        self.outcomes = Counter()
        self.longest_seconds = 0.0
        self.tickets, self.lost_tickets = [], 0

    def step(self, number: int) -> None:
        client, key, value = self._client, f"k{self._random.randrange(6)}", f"{self._number}-{number}"
        match self._random.choice(["get", "get", "mget", "set", "setex", "multi", "del", "nx", "incr"]):
            case "get":
                self._record("get", key, lambda: client.get(key))
            case "mget":
                self._record("get", key, lambda: client.mget(key, "other")[0])
            case "set":
                self._record("put", key, lambda: client.set(key, value), value=value)
            case "setex":
                self._record("put", key, lambda: client.set(key, value, ex=3600), value=value)
            case "multi":
                self._record("put", key, client.pipeline().get(key).set(key, value).execute, value=value)
            case "del":
                self._record("delete", key, lambda: client.delete(key))
            case "nx":
                self._record("cas", key, lambda: client.set(key, value, nx=True), value=value, expected=0)
            case "incr":
                try:
                    self.tickets.append(client.incr("tickets"))
                except redis.ResponseError as error:
                    self.lost_tickets += outcome_of(error) == "unknown"

    def _record(self, op: str, key: str, send, **asked) -> None:
        begun = monotonic()
        number, reported = self._recorder.begin(begun, self._number, op, key, **asked), {}
        try:
            reply, outcome = send(), "ok"
        except redis.ResponseError as error:
            outcome = outcome_of(error)
        else:
            if op == "get":
                reported = {"found": [] if reply is None else [reply.decode()]}
            elif op == "cas" and reply is None:
                outcome, reported = "failed", {"error": "conflict"}
        self._recorder.end(number, monotonic(), outcome, **reported)
        self.outcomes[reported.get("error", outcome)] += 1
        self.longest_seconds = max(self.longest_seconds, monotonic() - begun)


def outcome_of(error: redis.ResponseError) -> str:
    if isinstance(error, redis.exceptions.TryAgainError):
        return "failed"
    assert str(error).startswith("UNKNOWN")
    return "unknown"


@pytest.mark.parametrize("keyspace", ["default", "tags"])
def test_histories_on_two_gateways_are_linearizable_under_network_partitions(nodes, keyspace):
    seed, stop, recorder = randrange(1 << 32), Event(), Recorder()
    print(f"\nseed {seed}")
    with ExitStack() as stack:
        # The deadline is shorter than a network partition, so that commands on the minority side fail.
        options = ("--db", f"0={keyspace}", "--redis-deadline-ms", "2000")
        gateways = [stack.enter_context(redis_gateway([at], *options)) for at in nodes.addresses[:2]]
        clients = [
            HistoryClient(stack.enter_context(gateways[number % 2].client()), number, recorder, seed)
            for number in range(8)
        ]
        pool = stack.enter_context(ThreadPoolExecutor(len(clients)))
        stack.callback(stop.set)
        loops = [pool.submit(repeat_until, stop, client.step) for client in clients]
        for sides in ("n1 | n2,n3", "n2 | n1,n3", "n3 | n1,n2", "n1 | n2 | n3", "n1,n2 | n2,n3", "n2 -> n1,n3"):
            sleep(2)
            with nodes.partition(sides):
                sleep(4)
        nodes.wait_linked()
        sleep(3)
        stop.set()
        for loop in loops:
            loop.result()
        total = int(stack.enter_context(gateways[0].client()).get("tickets"))
    outcomes = sum((client.outcomes for client in clients), Counter())
    longest_seconds = max(client.longest_seconds for client in clients)
    verdict = linearizability(recorder.history())
    print(f"{dict(outcomes)}; slowest reply {longest_seconds:.2f} s; {total} increments; {verdict}")
    assert verdict.ok is True, verdict.reason
    assert outcomes["ok"] > 200
    assert outcomes["failed"] + outcomes["unknown"] > 0
    assert longest_seconds < 3
    tickets = [ticket for client in clients for ticket in client.tickets]
    assert len(set(tickets)) == len(tickets) <= total <= len(tickets) + sum(each.lost_tickets for each in clients)
