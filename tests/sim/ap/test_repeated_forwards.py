"""A forwarded write that arrives twice is applied once."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.process import Process
from kvbus_modes.ap import frames as ap_frames
from kvbus_modes.cp import frames as cp_frames
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize(("mode", "between"), [("ap", 0), ("ap", 1100), ("cp", 0), ("cp", 4200)])
def test_a_repeated_forward_does_not_bring_a_deleted_key_back(monkeypatch, mode, between):
    world = settled_world(
        2, seed=1, replicas=1, partitions=1, keyspaces={"default": Keyspace(name="default", mode=mode, n=1)}
    )
    (owner,) = world.owners("default", b"key")
    client = world.client(next(name for name in world.names if name != owner))
    forwards, receive_frames = [], Process.receive_frames

    def record(process, peer, frames):
        forwards.extend((peer, frame) for frame in frames if frame[0] in (ap_frames.FORWARD, cp_frames.FORWARD))
        receive_frames(process, peer, frames)

    monkeypatch.setattr(Process, "receive_frames", record)
    client.put(b"key", b"value")
    peer, put = forwards[-1]
    client.delete(b"key")
    for _ in range(between):
        client.put(b"other", b"value")
    world.processes[owner].receive_frames(peer, [put])
    world.timeline.run(1)
    assert client.get(b"key").values == []
