"""A client replaces a connection that has died while its process was frozen, and keeps one that was merely idle."""

import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from threading import Thread
from time import sleep

import pytest

from kvbus.client.transport.connection import STALE_SECONDS
from tests.live.command_server import environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the silence of a connection")

_HANDLER = """
import asyncio, sys
from kvbus import AsyncClient, Client

async def main():
    is_async = sys.argv[2] == "async"
    client = (AsyncClient if is_async else Client)(sys.argv[1], routing="direct")
    for _ in sys.stdin:
        reply = client.put("visit", "x")
        if is_async:
            await reply
        print("ok", flush=True)

asyncio.run(main())
"""


class Nat:
    """Forwards connections to a node. It silently drops the data of those that it has forgotten."""

    def __init__(self, node):
        self._listener, self._node = socket.create_server(("127.0.0.1", 0)), node
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections, self._forgotten = [], 0
        Thread(target=self._accept, daemon=True).start()

    def forget(self):
        self._forgotten = len(self.connections)

    def close(self):
        for each in (self._listener, *(end for pair in self.connections for end in pair)):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                pair = self._listener.accept()[0], socket.create_connection(self._node)
                self.connections.append(pair)
                for ends in (pair, pair[::-1]):
                    Thread(target=self._copy, args=(*ends, len(self.connections)), daemon=True).start()

    def _copy(self, source, target, number):
        with suppress(OSError):
            while data := source.recv(65536):
                if number > self._forgotten:
                    target.sendall(data)


@pytest.mark.parametrize("kind", ["blocking", "async"])
def test_first_write_after_a_freeze_succeeds(unharmed_cluster, kind):
    node = "127.0.0.1", int(unharmed_cluster.addresses[0].rpartition(":")[2])
    with closing(Nat(node)) as nat:
        command, pipe = [sys.executable, "-c", _HANDLER, nat.address, kind], subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1, env=environment()) as handler:
            for idle_seconds in (0, STALE_SECONDS + 1):
                sleep(idle_seconds)
                handler.stdin.write("\n")
                assert handler.stdout.readline() == "ok\n"
            assert len(nat.connections) == 1
            handler.send_signal(signal.SIGSTOP)
            nat.forget()
            sleep(STALE_SECONDS + 1)
            handler.send_signal(signal.SIGCONT)
            assert handler.communicate("\n")[0] == "ok\n"
