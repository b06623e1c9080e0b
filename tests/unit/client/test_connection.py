"""The check for a connection that has died while its process was frozen."""

import socket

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
