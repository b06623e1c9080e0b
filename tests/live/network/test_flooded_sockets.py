"""A process survives when a peer floods one of its unread sockets and then disconnects.

ZeroMQ 4.3.5 stops reading a connection whose queue is at the high-water mark. If the peer disconnects in that state,
the next heartbeat fails an assertion and aborts the process.
"""

import sys

import pytest

from tests.programs import run_program

_HEAD = """
import time
import zmq

MESSAGES = 30_000
own, other = zmq.Context(), zmq.Context()

def flood_and_go(sender, address=()):
    for _ in range(MESSAGES):
        sender.send_multipart([*address, bytes(100)])
    time.sleep(0.3)
    sender.close(0)
    other.term()
    time.sleep(1.2)  # two heartbeats
"""
_SERVER = """
from kvbus.runtime.transport.sockets import SocketSettings, open_socket

router = open_socket(own, zmq.ROUTER, SocketSettings())
port = router.bind_to_random_port("tcp://127.0.0.1")
dealer = other.socket(zmq.DEALER)
dealer.set_hwm(0)
dealer.connect(f"tcp://127.0.0.1:{port}")
flood_and_go(dealer)
"""
_CLIENT = """
from kvbus.client.transport.connection import DealerConnection
from kvbus.client.transport.credentials import Credentials

router = other.socket(zmq.ROUTER)
router.set_hwm(0)
port = router.bind_to_random_port("tcp://127.0.0.1")
address = f"tcp://127.0.0.1:{port}"
connection = DealerConnection(own, address, address, Credentials(""))
connection.monitor.poll(5000)
connection.socket.send(b"here I am")
name, _ = router.recv_multipart()
flood_and_go(router, [name])
"""


@pytest.mark.parametrize("side", [_SERVER, _CLIENT], ids=["node", "client"])
def test_process_survives_a_peer_that_floods_and_disconnects(side: str) -> None:
    ended = run_program(sys.executable, "-c", f"{_HEAD}{side}print('alive')", timeout=30)
    assert (ended.returncode, ended.stdout.strip()) == (0, "alive"), ended.stderr
