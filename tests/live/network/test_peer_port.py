"""Peer frames between live transports."""

from contextlib import ExitStack, closing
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
            # On a busy machine, the receiver also gets its own reports of congestion.
            if count := sum(frame.startswith(b"\x10") for _, frame in tick.frames):
                sizes.append(count)
                assert receiver.has_pending_input or sum(sizes) == 40
    assert sum(sizes) == 40
    assert max(sizes) == 3


def test_link_that_is_dialled_again_during_its_handshake_needs_no_retry_of_the_hello() -> None:
    topology = loopback_topology(["n1", "n2"])
    with closing(open_transport(topology, 1, Metrics())) as receiver:
        for _ in range(100):
            with closing(open_transport(topology, 0, Metrics())) as sender:
                link = sender._peer_port.sockets[NodeIndex(1)]
                # The first connection is established, but the sender has not read its event yet.
                sleep(0.003)
                link.dialer.dial_now()
                give_up = monotonic() + _PATIENCE_SECONDS
                while not link.up:
                    assert monotonic() < give_up, "the hello was lost"
                    # The time stands still, so no retry is ever due.
                    sender.poll(0.0)
                    receiver.poll(0.0)
                    receiver.receive(Tick(0.0, 0))
