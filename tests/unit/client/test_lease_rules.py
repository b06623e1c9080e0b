"""A lease counts as held only while no other client can hold its key, and one lock object has one holder."""

import os

import pytest

from kvbus import LockLost, LockTimeout
from kvbus.client.api.lease import Lease, lock_settings
from kvbus.client.sync.lock import Lock
from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world

TTL_SECONDS = 3


@pytest.fixture
def world():
    return settled_world(1, keyspaces={"default": Keyspace(name="default", mode="cp", n=1)}, partitions=1)


@pytest.fixture
def client(world):
    with world.client() as opened:
        opened.get("name")  # The group elects its leader.
        yield opened


def settings(client, ttl_ms=TTL_SECONDS * 1000):
    return lock_settings(client._caller, "name", "", ttl_ms, 0, None)


def with_late_reply(procedure, kind, meanwhile):
    """Run ``procedure``, but call ``meanwhile`` before it gets the reply to its first request of the given kind."""
    result, is_pending = None, True
    while True:
        try:
            step = procedure.send(result)
        except StopIteration:
            assert not is_pending
            return
        result = yield step
        if is_pending and isinstance(step, list) and step[0].kind == kind:
            is_pending = False
            meanwhile()


def test_lock_is_not_acquired_if_it_has_passed_to_another_client_before_the_reply_arrives(world, client):
    def take_over():
        world.timeline.run(TTL_SECONDS / 2)
        client.put("name", "another holder")

    lease = Lease(client._caller, settings(client))
    with pytest.raises(LockTimeout):
        client._perform(with_late_reply(lease.acquire(), "cas", take_over))
    assert not lease.seconds_left()


def test_renewal_that_is_confirmed_after_the_ttl_does_not_revive_the_lease(world, client):
    lease = Lease(client._caller, settings(client))
    client._perform(lease.acquire())
    world.timeline.run(TTL_SECONDS * 0.6)
    client._perform(with_late_reply(lease.renew(), "touch", lambda: world.timeline.run(TTL_SECONDS * 0.5)))
    with pytest.raises(LockLost, match="no renewal was confirmed"):
        lease.raise_if_lost()


def test_forked_child_cannot_use_its_parents_lease_as_a_fence(client, monkeypatch):
    lease = Lease(client._caller, settings(client))
    client._perform(lease.acquire())
    monkeypatch.setattr(os, "getpid", lambda: -1)
    with pytest.raises(LockLost, match="fork"):
        lease.fence()


def test_lock_object_has_a_token_only_once_it_is_acquired_and_cannot_be_acquired_twice(client):
    lock = Lock(client._caller, settings(client, ttl_ms=600_000), client._perform)
    with pytest.raises(RuntimeError, match="no token yet"):
        _ = lock.token
    with lock:
        token = lock.token
        with pytest.raises(RuntimeError, match="not reentrant"):
            lock.acquire()
        assert (lock.is_held, lock.token) == (True, token)
    with lock:
        assert lock.token > token
