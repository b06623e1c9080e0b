"""One lock object has at most one holder."""

import pytest

from kvbus.client.api.lease import lock_settings
from kvbus.client.sync.lock import Lock
from kvbus.core.keyspace import Keyspace
from tests.sim.worlds import settled_world


def test_lock_object_that_is_in_use_cannot_be_acquired_again():
    world = settled_world(
        1, keyspaces={"default": Keyspace(name="default", mode="cp", n=1)}, partitions=1, run_seconds=3.0
    )
    with world.client() as client:
        lock = Lock(client._caller, lock_settings(client._caller, "name", "", 600_000, 5000, None), client._perform)
        with lock:
            token = lock.token
            with pytest.raises(RuntimeError, match="not reentrant"):
                lock.acquire()
            assert (lock.is_held, lock.token) == (True, token)
        with lock:
            assert lock.token > token
