"""Each kind of forwarded write counts as client load on the leader, so that background work yields to it."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.pacing import Pacer
from kvbus.wire.peer_frames import unpack_head
from kvbus_modes.cp import frames
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


def test_every_forwarded_write_counts_as_client_load(monkeypatch):
    world = settled_world(3, seed=1, partitions=4, keyspaces={"default": Keyspace(name="default", mode="cp")})
    counted = set()
    monkeypatch.setattr(Pacer, "record_frame", lambda _, frame: counted.add(unpack_head(frame).kind))
    for client in (world.client("n1"), world.client("n2")):
        client.put("k", "1")
        client.incr("k")
        client.touch("k", 60_000)
        client.txn(put={"k": "2"})
    assert {frames.FORWARD, *frames.FORWARD_KINDS.values()} <= counted
