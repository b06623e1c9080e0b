"""Client behaviour after a fork, with threads, in signal handlers and at process exit."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from datetime import timedelta
from typing import Any, cast

import pytest

from kvbus import AsyncClient, Client, Siblings
from kvbus.client.machine import watches
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.sync import shared_polling
from kvbus.errors import ClientError, ConfigError, NoQuorum, RequestTimeout
from tests.fake_node import FakeNode, FakeStore
from tests.live.polling import wait_for
from tests.programs import run_program


@pytest.fixture
def node() -> Generator[FakeNode]:
    served = FakeNode(FakeStore())
    yield served
    served.stop()


def test_a_client_that_was_used_before_a_fork_works_in_the_child(node: FakeNode) -> None:
    code = """
import os, sys
from kvbus import Client
client = Client(sys.argv[1])
client.put("k", "parent")
child = os.fork()
if not child:
    assert client.get("k").value == b"parent"
    client.put("k", "child")
    client.close()
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
assert client.get("k").value == b"child"
"""
    subprocess.run([sys.executable, "-c", code, node.address], timeout=60, check=True)


def test_threads_of_a_forked_child_can_start_using_the_client_concurrently(node: FakeNode) -> None:
    code = """
import os, sys, threading, time
from kvbus import Client
from kvbus.client.sync import client as sync_client
client = Client(sys.argv[1])
client.put("k", "v")

def work(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        client.get_many(["k"] * 1000)

threading.Thread(target=work, args=(1,)).start()
time.sleep(0.2)
child = os.fork()
if not child:
    # The threads meet while the first one makes the child's own connections.
    sync_client.getrandbits = lambda bits: time.sleep(0.3) or 0
    threads = [threading.Thread(target=work, args=(0.1,), daemon=True) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    os._exit(any(thread.is_alive() for thread in threads))
assert os.waitpid(child, 0)[1] == 0
"""
    subprocess.run([sys.executable, "-c", code, node.address], timeout=60, check=True)


def test_async_client_works_after_a_fork_but_rejects_a_second_loop(node: FakeNode) -> None:
    async def use(client: AsyncClient) -> None:
        await client.put("k", "v")

    client = AsyncClient(node.address)
    asyncio.run(use(client))
    child = os.fork()
    if not child:
        code = 1
        try:
            asyncio.run(use(client))
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    with pytest.raises(RuntimeError, match="open one in each loop"):
        asyncio.run(use(client))


@contextmanager
def waiting_thread(client: Client, node: FakeNode) -> Generator[None]:
    """Keep another thread waiting for a reply during the block. That thread polls the network for all."""
    client.put("k", "v")
    node.silent = True
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.get, "k", deadline_ms=60_000)
        time.sleep(0.3)
        try:
            yield
            assert not waiting.done()
        finally:
            client.close()


def test_a_threads_deadline_holds_while_another_thread_waits_longer(node: FakeNode) -> None:
    with Client(node.address) as client, waiting_thread(client, node), pytest.raises(RequestTimeout):
        client.get("k", deadline_ms=200)


def test_waiting_thread_does_not_block_other_threads(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    with Client(node.address) as client:
        # This node reports no links, so only a periodic check ends the wait of the client's first write.
        client.put("k", "v")
        # Without the periodic checks, a call that is not woken waits until the other thread's deadline.
        monkeypatch.setattr("kvbus.client.transport.sockets.SWEEP_SECONDS", 60)
        monkeypatch.setattr("kvbus.client.sync.shared_polling._STALLED_LEADER_SECONDS", 60)
        with waiting_thread(client, node):
            node.silent = False
            for _ in range(41):
                assert client.get("other", deadline_ms=60_000).value is None


def test_threads_share_requests(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    threads, calls, sizes = 16, 100, []
    monkeypatch.setattr(ClientMachine, "on_send", lambda operations, address, name: sizes.append(len(operations)))

    def work(number):
        for call in range(calls):
            client.put(f"key{number}", str(call), deadline_ms=30_000)
            assert client.get(f"key{number}", deadline_ms=30_000).value == b"%d" % call

    with Client(node.address) as client, ThreadPoolExecutor(threads) as pool:
        assert len(list(pool.map(work, range(threads), timeout=30))) == threads
    assert max(sizes) > 1


def test_interrupted_thread_hands_network_io_to_other_threads(node: FakeNode) -> None:
    outcomes: list[ClientError] = []

    def wait() -> None:
        try:
            client.get("k", deadline_ms=500)
        except ClientError as error:
            outcomes.append(error)

    def interrupt(*_: object) -> None:
        raise InterruptedError

    client = Client(node.address)
    client.put("k", "v")
    node.silent = True
    other = threading.Timer(0.1, wait)
    other.daemon = True
    other.start()
    previous = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        with pytest.raises(InterruptedError):
            client.get("k")
    finally:
        signal.signal(signal.SIGALRM, previous)
    other.join(10)
    assert [type(outcome) for outcome in outcomes] == [RequestTimeout]
    node.silent = False
    assert client.get("k").value == b"v"
    client.close()


@pytest.mark.filterwarnings("ignore:Unclosed:ResourceWarning")
# The garbage collector may run during the call, and its finalizers are then interrupted too.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("is_new", [True, False], ids=["connecting", "connected"])
def test_a_signal_handler_may_raise_wherever_it_interrupts_the_client(node: FakeNode, is_new: bool) -> None:
    """A trace function raises at the start of each function, where Python also runs signal handlers."""
    left = 0

    def interrupt(*_: object) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise InterruptedError

    for place in range(1, 1000, 7 if is_new else 3):
        with Client(node.address) as client:
            if not is_new:
                client.put("k", "v")
            left = place
            try:
                sys.settrace(interrupt)
                client.put("k", "w")
            except InterruptedError:
                pass
            finally:
                sys.settrace(None)
            if left > 0:
                break
            client.put("k", "x")
            assert client.get("k").value == b"x"
    assert place > 20


def test_a_signal_handler_may_use_the_client_that_it_interrupts(node: FakeNode) -> None:
    found: list[bytes | None] = []
    with Client(node.address) as client:
        client.put("k", "v")
        previous = signal.signal(signal.SIGALRM, lambda *_: found.append(client.get("k").value))
        try:
            for number in range(1, 21):
                signal.setitimer(signal.ITIMER_REAL, 0.001 * number)
                while len(found) < number:
                    client.get("k")
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
    assert set(found) == {b"v"}


@pytest.fixture
def short_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_polling, "_STALLED_LEADER_SECONDS", 0.01)
    monkeypatch.setattr(shared_polling, "_STUCK_LOCK_SECONDS", 0.01)


@pytest.mark.usefixtures("short_stalls")
def test_a_signal_handler_may_wait_for_another_thread_wherever_it_interrupts_the_client(node: FakeNode) -> None:
    left, replies = 0, []

    def interrupt(*_: object) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            replies.append(worker.submit(client.put, "other", "v").result(timeout=10))

    with ThreadPoolExecutor(1) as worker, Client(node.address) as client:
        worker.submit(client.put, "k", "v").result()
        while left <= 0:
            left = len(replies) + 1
            try:
                sys.settrace(interrupt)
                client.put("k", "w")
            finally:
                sys.settrace(None)
    assert len(replies) > 20


@pytest.mark.usefixtures("short_stalls")
def test_a_call_in_flight_ends_at_its_deadline_while_a_signal_handler_holds_the_lock(node: FakeNode) -> None:
    with ThreadPoolExecutor(1) as worker, Client(node.address) as client:
        client.put("k", "v")
        node.silent = True
        put = worker.submit(client.put, "k", "w", deadline_ms=1000)
        (poller,) = client._pollers.values()
        wait_for(poller.in_flight)
        poller.enter(shared_polling.Call(()))
        with poller.lock:
            assert isinstance(put.exception(timeout=10), RequestTimeout)
        poller.leave()


@pytest.mark.usefixtures("short_stalls")
@pytest.mark.parametrize("is_main_in_call", [False, True])
def test_a_slow_thread_that_holds_the_lock_opens_no_further_client(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, is_main_in_call: bool
) -> None:
    def flush_slowly(machine: ClientMachine, now: float) -> Any:
        if threading.current_thread().name.startswith("slow") and not is_slow.is_set():
            is_slow.set()
            time.sleep(0.3)
        return flush(machine, now)

    flush, is_slow = ClientMachine.flush, threading.Event()
    with ThreadPoolExecutor(1, "slow") as slow, ThreadPoolExecutor(1) as other, Client(node.address) as client:
        client.put("k", "v")
        monkeypatch.setattr(ClientMachine, "flush", flush_slowly)
        monkeypatch.setattr(client, "_run_on_new_client", (separate := []).append)
        puts = [slow.submit(client.put, "a", "v")]
        assert is_slow.wait(10)
        puts.append(other.submit(client.put, "b", "v"))
        if is_main_in_call:
            client.put("c", "v")
        assert [put.exception(timeout=10) for put in puts] == [None, None]
        assert separate == []


@pytest.mark.usefixtures("short_stalls")
def test_a_thread_that_holds_the_lock_may_wait_for_another_one(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The garbage collector can run a finalizer that waits like this, for example for a logging handler."""

    def flush_after_other_put(machine: ClientMachine, now: float) -> Any:
        if not puts:
            puts.append(other.submit(client.put, "b", "v"))
            puts[0].result(timeout=10)
        return flush(machine, now)

    flush, puts = ClientMachine.flush, []
    monkeypatch.setattr(shared_polling, "_BLOCKED_HOLDER_SECONDS", 0.1)
    with ThreadPoolExecutor(1) as holder, ThreadPoolExecutor(1) as other, Client(node.address) as client:
        client.put("k", "v")
        monkeypatch.setattr(ClientMachine, "flush", flush_after_other_put)
        assert holder.submit(client.put, "a", "v", deadline_ms=20_000).exception(timeout=20) is None


def test_the_warning_about_a_watch_leaves_the_client_to_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def warn(*_: object) -> None:
        (poller,) = client._pollers.values()
        if is_free := poller.lock.acquire(timeout=2):
            poller.lock.release()
        seen.append((is_free, request_id.get(None), threading.current_thread().daemon))

    seen, request_id, stopped = [], ContextVar("request_id"), FakeNode(FakeStore())
    stopped.stop()
    monkeypatch.setattr(watches, "_WARN_SECONDS", 0.1)
    monkeypatch.setattr(watches.logger, "warning", warn)
    follower = ThreadPoolExecutor(1, initializer=request_id.set, initargs=(7,))
    with follower, Client(stopped.address) as client:
        follower.submit(client.watch, "k", wait_for_cluster=True)
        wait_for(lambda: seen)
    assert seen == [(True, 7, False)]


def test_a_signal_handler_may_close_the_client_that_it_interrupts(node: FakeNode) -> None:
    client = Client(node.address)
    client.put("k", "v")
    node.silent = True
    previous = signal.signal(signal.SIGALRM, lambda *_: client.close())
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        with pytest.raises(ClientError, match="the client was closed"):
            client.get("k")
    finally:
        signal.signal(signal.SIGALRM, previous)
    with pytest.raises(RuntimeError, match="open a new one"):
        client.get("k")


def test_process_with_a_daemon_thread_exits_without_errors(node: FakeNode) -> None:
    code = """
import sys, threading, time
from kvbus import Client
client = Client(sys.argv[1])
def beat():
    while True:
        client.put(b"beat", b"1")
threading.Thread(target=beat, daemon=True).start()
time.sleep(0.2)
"""
    done = run_program(sys.executable, "-c", code, node.address, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("address", ["'127.0.0.1':7400", "${HOST}:7400", "*:7400", "a b:7400", "[::1:7400"])
def test_invalid_address_raises_config_error(address: str) -> None:
    with pytest.raises(ConfigError, match=r"host|port"):
        Client(address)


@pytest.mark.parametrize("options", [{"keyspace": "\udc80"}, {"ttl_ms": timedelta(minutes=1)}])
def test_unencodable_option_is_rejected_without_blocking_other_operations(node: FakeNode, options: Any) -> None:
    async def use() -> None:
        async with AsyncClient(node.address) as client, asyncio.timeout(2):
            with pytest.raises((TypeError, UnicodeEncodeError)):
                await client.put("k", "v", **options)
            await client.put("k", "v")

    asyncio.run(use())


@pytest.mark.parametrize("options", [{"keyspace": "\udc80"}, {"deadline_ms": None}])
def test_constructor_rejects_unencodable_defaults(node: FakeNode, options: Any) -> None:
    for kind in (Client, AsyncClient):
        with pytest.raises((TypeError, UnicodeEncodeError)):
            kind(node.address, **options)


def test_text_is_stored_as_utf8_and_errors_can_be_pickled(node: FakeNode) -> None:
    with Client(node.address) as client:
        client.put("ключ", "é")
        assert client.get("ключ".encode()).value == "é".encode()
        client.put_many({"a": "1", "b": "2"}, raise_on_error=True)
        with pytest.raises(ClientError):
            client.put_many([("", b"v")], raise_on_error=True)
        with pytest.raises(TypeError, match="or give a dict"):
            client.put_many(cast("Any", ["a", "b"]))
    # ``copy`` uses the same protocol as pickle.
    siblings = copy(Siblings([b"1", b"2"], b"c"))
    assert (siblings.values, siblings.ctx) == ([b"1", b"2"], b"c")
    refusal = copy(NoQuorum("no", details={"alive": 1}))
    assert (refusal.message, refusal.details) == ("no", {"alive": 1})
