"""Scripted locks and rate limiters through two gateways, while nodes are killed in turn."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import pairwise
from time import sleep

import pytest

from kvbus.testing.harness.real import RealCluster
from tests.live.redis_gateway import SESSIONS, redis_gateway, running
from tests.tidy.tree import CHECKOUT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CLIENTS = 20
DEADLINE_MS = os.environ.get("KVBUS_TEST_REDIS_DEADLINE_MS", "4500")
"""This is the default deadline. A busy machine needs a longer one."""


def test_the_lock_is_exclusive_and_every_hit_counts_once():
    program = [sys.executable, str(CHECKOUT / "tests/live/redis_lock_client.py")]
    with ExitStack() as stack:
        nodes = stack.enter_context(closing(RealCluster(3, {"default": SESSIONS})))
        gateways = [
            stack.enter_context(redis_gateway(nodes.addresses, "--redis-deadline-ms", DEADLINE_MS)) for _ in range(2)
        ]
        observer = stack.enter_context(gateways[0].client())
        clients = []
        for number in range(CLIENTS):
            command = [*program, str(gateways[number % 2].port)]
            clients.append(stack.enter_context(running(command, stdin=subprocess.PIPE)))
        assert [client.stdout.readline() for client in clients] == ["\n"] * CLIENTS
        progress = []
        for name in nodes.names * 2:
            sleep(2)
            nodes.kill(name)
            sleep(3)
            progress.append(int(observer.get("guarded")))
            nodes.start(name)
            nodes.wait_linked()
        for client in clients:
            client.stdin.close()
        outputs = [client.stdout.read() for client in clients]
        assert [client.wait() for client in clients] == [0] * CLIENTS
        hits, guarded = map(int, observer.mget("limit", "guarded"))
    results = [json.loads(output) for output in outputs]
    holds = sorted(hold for result in results for hold in result["holds"])
    print(f"\n{hits} hits and {len(holds)} locks")
    assert sorted(count for result in results for count in result["counts"]) == list(range(1, hits + 1))
    assert [(first, second) for first, second in pairwise(holds) if second[0] < first[1]] == []
    assert guarded == len(holds)
    assert progress == sorted(set(progress))
    assert all(any(result["holds"] for result in results[side::2]) for side in (0, 1))
