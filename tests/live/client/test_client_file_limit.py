"""A client that runs out of file descriptors reports the cause and recovers when some are released."""

import subprocess
import sys

import pytest

from tests.fake_node import FakeNode, FakeStore

_CODE = """
import asyncio, os, resource, sys, time
from kvbus import AsyncClient, Client

loop = asyncio.new_event_loop()
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
held = []


def take_all(but):
    try:
        while True:
            held.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        for _ in range(but):
            os.close(held.pop())


def give_back():
    while held:
        os.close(held.pop())


def put(client, deadline_ms):
    if isinstance(client, Client):
        return client.put("k", "v", deadline_ms=deadline_ms)

    async def work():
        return await client.put("k", "v", deadline_ms=deadline_ms)

    return loop.run_until_complete(work())


def refused(client):
    try:
        put(client, 200)
    except Exception as error:
        assert "Too many open files" in str(error), error
    else:
        raise AssertionError("there was a file for it")


def ask_parent_to(what):
    print(what, flush=True)
    sys.stdin.readline()


make = {"Client": Client, "AsyncClient": AsyncClient}[sys.argv[1]]
"""

_FIRST_CALL = """
for left in range(9):
    take_all(but=left)
    client = make(sys.argv[2])
    refused(client)
    give_back()
    put(client, 5000)
    ended = client.close()
    if ended:
        loop.run_until_complete(ended)
"""

_LOST_CONNECTION = """
client = make(sys.argv[2])
put(client, 5000)
take_all(but=0)
put(client, 5000)
ask_parent_to("stop the node")
try:
    put(client, 200)
except Exception:
    pass
# An attempt to connect holds a file for a moment, and gives it back.
for _ in range(20):
    take_all(but=0)
    time.sleep(0.01)
ask_parent_to("start the node")
refused(client)
give_back()
put(client, 5000)
"""


def child(code: str, kind: str, address: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", _CODE + code, kind, address], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_first_call_without_descriptors_reports_the_cause_and_recovers(kind: str, host: str) -> None:
    with FakeNode(FakeStore()) as node, child(_FIRST_CALL, kind, node.address.replace("127.0.0.1", host)) as user:
        assert user.wait(60) == 0


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_client_reconnects_once_descriptors_are_available(kind: str, host: str) -> None:
    with FakeNode(FakeStore()) as node, child(_LOST_CONNECTION, kind, node.address.replace("127.0.0.1", host)) as user:
        assert user.stdin is not None
        assert user.stdout is not None
        assert user.stdout.readline() == "stop the node\n"
        node.stop()
        print(file=user.stdin, flush=True)
        assert user.stdout.readline() == "start the node\n"
        with FakeNode(node.store, address=node.address):
            print(file=user.stdin, flush=True)
            assert user.wait(60) == 0
