"""``Lock`` and ``AsyncLock`` under cancellation, after a fork and on keys of another type."""

import asyncio
import os

import anyio
import pytest

from kvbus import LockLost
from kvbus.client.aio.lock import AsyncLock
from kvbus.client.api.lease import lock_settings
from kvbus.client.sync.lock import Lock
from kvbus.errors import WrongType
from tests.sim.support.redis_gateway import simulated_cluster


@pytest.fixture(scope="module")
def client():
    with simulated_cluster().client(keyspace="typed") as opened:
        yield opened


def settings(client, name):
    return lock_settings(client._caller, name, "", 600_000, 2000, None)


def async_lock(client, name, pause=lambda: asyncio.sleep(0)):
    """Return a lock that awaits ``pause`` before each request and before each reply."""

    def one_step(step):
        return (yield step)

    async def perform(procedure):
        result = None
        while True:
            try:
                step = procedure.send(result)
            except StopIteration:
                return
            await pause()
            result = client._perform(one_step(step))
            await pause()

    return AsyncLock(client._caller, settings(client, name), perform)


@pytest.mark.parametrize("iterations", range(8))
def test_cancel_scope_leaves_no_lock(client, iterations):
    """An anyio scope cancels every later await as well, including those that release the lock."""
    name = f"cancelled {iterations}"

    async def cancel_later(scope):
        for _ in range(iterations):
            await asyncio.sleep(0)
        scope.cancel()

    async def main():
        with anyio.CancelScope() as scope:
            canceller = asyncio.create_task(cancel_later(scope))
            async with async_lock(client, name):
                await asyncio.Event().wait()
        assert (scope.cancelled_caught, client.get(name).value) == (True, None)
        await canceller

    asyncio.run(main())


def test_slow_release_continues_after_its_caller_is_cancelled(client):
    async def main():
        is_reachable = asyncio.Event()
        is_reachable.set()
        lock = async_lock(client, "slow", is_reachable.wait)
        await lock.acquire()
        is_reachable.clear()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lock.release(), 0.001)
        assert (lock.is_held, client.get("slow").value is None) == (False, False)
        is_reachable.set()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert client.get("slow").value is None

    asyncio.run(main())


def test_forked_child_does_not_hold_or_release_the_async_lock(client, monkeypatch):
    async def main():
        async with async_lock(client, "async fork") as lock:
            monkeypatch.setattr(os, "getpid", lambda: -1)
            with pytest.raises(LockLost, match="fork"):
                lock.check()
        assert client.get("async fork").value is not None

    asyncio.run(main())


def test_forked_child_does_not_hold_or_release_the_blocking_lock(client, monkeypatch):
    with Lock(client._caller, settings(client, "fork"), client._perform) as lock:
        monkeypatch.setattr(os, "getpid", lambda: -1)
        assert (lock.is_held, lock.wait_lost(0)) == (False, True)
        with pytest.raises(LockLost, match="fork"):
            lock.check()
    # A real child has no renewal thread.
    lock._ended.set()
    assert client.get("fork").value is not None


def test_lock_on_a_set_is_refused_at_once(client):
    client.add("cart", "beer")
    with pytest.raises(WrongType):
        Lock(client._caller, settings(client, "cart"), client._perform).acquire()


def test_lock_that_a_set_has_replaced_is_lost(client):
    lock = Lock(client._caller, settings(client, "replaced"), client._perform)
    lock.acquire()
    client.delete("replaced")
    client.add("replaced", "beer")
    with pytest.raises(LockLost, match="overwritten"):
        lock.release()
    assert client.members("replaced") == {b"beer"}
