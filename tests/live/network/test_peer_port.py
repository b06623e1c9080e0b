"""Peer frames between live transports."""

from __future__ import annotations

from contextlib import ExitStack
from time import monotonic, sleep

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.core.types import NodeIndex
from tests.live.transports import loopback_topology, open_transport

_PATIENCE_SECONDS = 20.0
_KIB = 1 << 10


def test_peer_bytes_per_tick_are_bounded_and_later_ticks_read_the_rest() -> None:
    topology = loopback_topology(["n1", "n2"])
    with ExitStack() as stack:
        sender, receiver = (open_transport(topology, number, Metrics()) for number in range(2))
        stack.callback(sender.close)
        stack.callback(receiver.close)
        sent, sizes = 0, list[int]()
        give_up = monotonic() + _PATIENCE_SECONDS
        while sum(sizes) < 40 and monotonic() < give_up:
            for transport in (sender, receiver):
                transport.poll(monotonic())
            sender.receive(Tick(monotonic(), 0))
            while sent < 40 and sender.send_peers({NodeIndex(1): [b"\x10" + bytes(100 * _KIB)]}):
                sent += 1
            sleep(0.2 if sent == 40 and not sizes else 0.002)
            receiver.receive(tick := Tick(monotonic(), 0))
            if tick.frames:
                sizes.append(len(tick.frames))
                assert receiver.has_pending_input or sum(sizes) == 40
    assert sum(sizes) == 40
    assert max(sizes) == 3
