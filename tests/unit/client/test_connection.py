"""The check for a connection that has died while its process was frozen."""

import socket
import sys

import pytest
import zmq

from kvbus.client.transport import connection
from kvbus.client.transport.credentials import Credentials


class EmulatedSocket(socket.socket):
    def getsockopt(self, level, option, size):
        """Return four bytes, as the user mode of QEMU 7.2 does."""
        return super().getsockopt(level, option, 4)


def test_a_short_answer_of_the_kernel_does_not_make_a_connection_stale(monkeypatch):
    monkeypatch.setattr(connection, "system_socket", EmulatedSocket)
    with zmq.Context() as context, socket.socket() as unconnected:
        dealer = connection.DealerConnection(context, "node", "inproc://node", Credentials(""))
        dealer._descriptor = unconnected.fileno()
        try:
            assert not dealer.is_stale()
        finally:
            dealer.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the silence of a connection")
@pytest.mark.parametrize(
    ("timeout_ms", "silence_ms", "is_stale"),
    [(1000, 2999, False), (1000, 3000, True), (5000, 6999, False), (5000, 7000, True)],
)
def test_a_connection_is_stale_only_after_its_heartbeats_would_have_ended_it(
    monkeypatch, timeout_ms, silence_ms, is_stale
):
    class SilentSocket(socket.socket):
        def getsockopt(self, level, option, size):
            return connection._STATE_AND_SILENCE_MS.pack(connection._ESTABLISHED, silence_ms)

    monkeypatch.setattr(connection, "system_socket", SilentSocket)
    with zmq.Context() as context, socket.socket() as unconnected:
        dealer = connection.DealerConnection(context, "node", "inproc://node", Credentials(""), (), timeout_ms)
        dealer._descriptor = unconnected.fileno()
        try:
            assert (dealer.socket.heartbeat_timeout, dealer.is_stale()) == (timeout_ms, is_stale)
        finally:
            dealer.close()
