"""An idle client causes about one heartbeat per second, and still notices a silent node within two seconds."""

from select import select
from socket import create_connection, create_server
from time import monotonic

import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.transport.connection import DealerConnection
from kvbus.client.transport.credentials import Credentials


def count_pings(client, node, seconds):
    """Relay between two sockets, and return the number of ZMTP PING commands that each has sent."""
    sent, end = {client: b"", node: b""}, monotonic() + seconds
    while (left := end - monotonic()) > 0:
        for source in select([client, node], [], [], left)[0]:
            data = source.recv(4096)
            sent[source] += data
            (node if source is client else client).sendall(data)
    return sent[client].count(b"\x04PING"), sent[node].count(b"\x04PING")


def test_idle_connection_is_quiet_and_a_partition_is_still_noticed(cluster):
    host, port = cluster.addresses[0].removeprefix("tcp://").split(":")
    with zmq.Context() as context, create_server(("127.0.0.1", 0)) as relay:
        address = f"tcp://127.0.0.1:{relay.getsockname()[1]}"
        connection = DealerConnection(context, address, address, Credentials(""))
        try:
            with relay.accept()[0] as client, create_connection((host, int(port))) as node:
                from_client, from_node = count_pings(client, node, 2.5)
                assert 1 <= from_client + from_node <= 2
                assert list(connection.changes()) == [LinkState.CONNECTED]
                # Nothing is relayed any more, but both TCP connections stay open.
                assert connection.monitor.poll(2000)
                assert LinkState.DOWN in connection.changes()
        finally:
            connection.close()
