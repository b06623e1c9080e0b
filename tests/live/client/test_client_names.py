"""Clients that address nodes by host name, tested with a fake DNS resolver."""

import asyncio
import sys
from collections.abc import Callable, Generator
from socket import AF_INET, SOCK_STREAM, gaierror
from threading import Event
from time import monotonic, process_time

import pytest

from kvbus import AsyncClient, Client
from kvbus.client import Unreachable
from kvbus.client.settings import Routing
from tests.fake_node import FakeNode, FakeStore
from tests.programs import run_program

Tell = Callable[..., None]


@pytest.fixture
def set_addresses(monkeypatch: pytest.MonkeyPatch) -> Generator[Tell]:
    """Yield a function that sets a host name's addresses. Lookups of all other names hang."""
    known: dict[str, tuple[str, ...]] = {}
    end = Event()

    def look_up(host: str, *_: object, **__: object) -> list[object]:
        if host not in known:
            end.wait()
        if not known.get(host):
            raise gaierror(-2, "Name or service not known")
        return [(AF_INET, SOCK_STREAM, 6, "", (address, 0)) for address in known[host]]

    monkeypatch.setattr("kvbus.system.dns.getaddrinfo", look_up)
    monkeypatch.setattr("kvbus.system.dns._LOOK_UP_SECONDS", 0.1)
    yield lambda host, *addresses: known.update({host: addresses})
    end.set()


def port_of(node: FakeNode) -> str:
    return node.address.rpartition(":")[2]


@pytest.mark.parametrize("routing", ["topology", "direct"])
@pytest.mark.usefixtures("set_addresses")
def test_hanging_lookup_does_not_block_other_nodes(node: FakeNode, routing: Routing) -> None:
    with Client(["hangs.test:7400", node.address], routing=routing, deadline_ms=3000) as client:
        client.put("k", "v")
        begun = monotonic()
        for _ in range(100):
            client.get("k")
        assert monotonic() - begun < 3

    async def work() -> None:
        async with AsyncClient(["hangs.test:7400", node.address], deadline_ms=3000) as other:
            assert (await other.get("k")).value == b"v"

    asyncio.run(work())


def test_error_reports_the_lookup_status_of_each_name(set_addresses: Tell) -> None:
    set_addresses("unknown.test")
    with Client(["unknown.test:7400", "hangs.test:7400"], deadline_ms=1500) as client:
        message = r"unknown.test:7400 \(Name or service not known\), .*hangs.test:7400 \(the DNS lookup has not"
        with pytest.raises(Unreachable, match=message):
            client.get("k")


@pytest.mark.usefixtures("set_addresses")
def test_client_without_connections_does_not_busy_wait() -> None:
    with Client("hangs.test:7400", deadline_ms=500) as client:
        begun = process_time()
        with pytest.raises(Unreachable):
            client.get("k")
        assert process_time() - begun < 0.25


def test_all_addresses_of_a_name_are_tried_and_new_ones_are_found(node: FakeNode, set_addresses: Tell) -> None:
    set_addresses("n1.test", "::1", "127.0.0.7", "127.0.0.8", "127.0.0.1")
    with Client(f"n1.test:{port_of(node)}", deadline_ms=5000) as client:
        client.put("k", "v")
        node.stop()
        set_addresses("n1.test", "127.0.0.9")
        with FakeNode(node.store, address=f"tcp://127.0.0.9:{port_of(node)}"):
            assert client.get("k").value == b"v"

            async def work() -> None:
                async with AsyncClient(f"n1.test:{port_of(node)}") as other:
                    assert (await other.get("k")).value == b"v"

            asyncio.run(work())


def test_addresses_that_belong_to_another_cluster_are_skipped(node: FakeNode, set_addresses: Tell) -> None:
    port = port_of(node)
    set_addresses("n1.test", "127.0.0.1")
    with Client(f"n1.test:{port}", deadline_ms=5000) as client:
        client.put("k", "v")
        node.stop()
        set_addresses("n1.test", "127.0.0.7", "127.0.0.8")
        with (
            FakeNode(FakeStore(), address=f"tcp://127.0.0.7:{port}", cluster="other") as stranger,
            FakeNode(node.store, address=f"tcp://127.0.0.8:{port}"),
        ):
            assert client.get("k").value == b"v"
            assert stranger.frames == []


def test_hanging_lookup_blocks_neither_exit_nor_a_forked_child(node: FakeNode) -> None:
    code = """
import os, socket, sys, time
look_up = socket.getaddrinfo
socket.getaddrinfo = lambda host, *rest, **more: time.sleep(3600) if host == "hangs" else look_up(host, *rest, **more)
from kvbus import Client
client = Client(["hangs", sys.argv[1].replace("127.0.0.1", "localhost")])
client.put("k", "v")
child = os.fork()
assert client.get("k").value == b"v"
if child:
    assert os.waitpid(child, 0)[1] == 0
    print("both")
"""
    # Python warns about a fork while another thread runs, which is the case that this test needs.
    done = run_program(sys.executable, "-W", "ignore:This process", "-c", code, node.address, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "both\n", "")


def test_name_is_resolved_when_no_thread_can_be_started(
    node: FakeNode, set_addresses: Tell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    set_addresses("n1.test", "127.0.0.7", "127.0.0.1")
    monkeypatch.setattr("kvbus.system.dns.start_new_thread", refuse)
    with Client(f"n1.test:{port_of(node)}") as client:
        client.put("k", "v")
