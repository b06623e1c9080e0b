"""TCP and UDP probes between two nodes' namespaces, which show that a network partition affects all programs.

This file runs as a script inside a namespace, so it uses only the standard library.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus.cli.faults.lab.network import Network

WAIT_SECONDS = 1.0
_DATAGRAM_PORT = 7499
_LOST = 3
_SCRIPT = (sys.executable, "-I", "-S", __file__)


def connects(network: Network, source: str, host: str, port: int) -> bool:
    """Return whether a TCP connection from the namespace ``source`` to ``host`` opens within a second."""
    done = subprocess.run([*network.nsenter_prefix(source), *_SCRIPT, "connect", host, str(port)], check=False)
    return _arrived(done.returncode)


def arrives(network: Network, source: str, receiver: str, host: str) -> bool:
    """Return whether a datagram from the namespace ``source`` reaches ``receiver``, whose address is ``host``."""
    words = [*network.nsenter_prefix(receiver), *_SCRIPT, "receive", host, str(_DATAGRAM_PORT)]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as waiting:
        assert waiting.stdout is not None
        waiting.stdout.readline()
        subprocess.run([*network.nsenter_prefix(source), *_SCRIPT, "send", host, str(_DATAGRAM_PORT)], check=True)
        return _arrived(waiting.wait())


def _arrived(code: int) -> bool:
    if code not in (0, _LOST):
        raise OSError(f"the probe failed with exit code {code}")
    return code == 0


def _main(action: str, host: str, port: int) -> None:
    try:
        if action == "connect":
            socket.create_connection((host, port), WAIT_SECONDS).close()
            return
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            if action == "send":
                datagrams.sendto(b"probe", (host, port))
                return
            datagrams.settimeout(WAIT_SECONDS)
            datagrams.bind((host, port))
            print("listening", flush=True)
            datagrams.recv(16)
    except TimeoutError:
        sys.exit(_LOST)


if __name__ == "__main__":
    _main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
