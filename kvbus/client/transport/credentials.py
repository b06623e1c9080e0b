"""The client's credentials, and the diagnosis of authentication failures.

libzmq reports only one cause to a client, which is an unknown client key. A node that requires credentials, or whose
key differs from the expected one, simply closes the connection, as does a node that is stopping. To distinguish these
cases, the client reads the security mechanism from the node's ZMTP greeting.

Source: the ZMTP 3.1 specification (rfc.zeromq.org/spec/37), "Greeting".
"""

import os
import socket
from collections import Counter
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from itertools import count
from pathlib import Path
from threading import Thread

import zmq

from kvbus.core.addresses import split_address
from kvbus.security.key_files import ClientKey, checked_key_path, client_key, inline_client_key, is_inline

_PROBE_TIMEOUT_SECONDS = 2.0
# The signature and the major version. On receiving them, the peer sends its complete greeting.
_GREETING = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03"
_MECHANISM_AT, _MECHANISM_ENDS = 12, 32
_PLAIN, _ENCRYPTED = "NULL", "CURVE"
# The number of closed connections that indicates a wrong cluster key. A node that is stopping also closes connections,
# but not repeatedly.
_HANG_UPS = 3

_UNKNOWN_KEY = "the node does not know this client's key; add it to the nodes' clients.toml"
_NO_KEY = "the cluster requires credentials; specify a credentials file (key=…, kvbus --key or KVBUS_KEY)"
_NOT_SECURED = (
    "the cluster is not secured; connect without credentials (unset KVBUS_KEY, or key=''), or check the address"
)
_OTHER_CLUSTER = (
    "the cluster's key does not match the credentials file; check the address, or get a current credentials file"
)


class Failure(Enum):
    """The cause of a failed ZeroMQ handshake: the node does not know the client's key, or it disconnected."""

    UNKNOWN_KEY = auto()
    HUNG_UP = auto()


class Credentials:
    """The credentials that a client presents to nodes.

    ``key`` is the path or the contents of a credentials file. None selects ``KVBUS_KEY``, and an empty string means no
    credentials. A file is read for each connection, so changes apply from the next connection.

    Raises:
        ConfigError: The file cannot be used.
    """

    def __init__(self, key: str | Path | None) -> None:
        chosen = os.environ.get("KVBUS_KEY") if key is None else key
        self._read_key: Callable[[], ClientKey] | None = None
        if isinstance(chosen, str) and is_inline(chosen):
            inline_key = inline_client_key(chosen)
            self._read_key = lambda: inline_key
        elif chosen:
            # Store an absolute path, because the program may change its working directory before it reconnects.
            self._read_key = partial(client_key, checked_key_path(Path(chosen)).absolute())
        self._servers = 0 if self._read_key is None else len(self._read_key().servers)
        self._attempts = count()
        self._hang_ups: Counter[str] = Counter()
        self._mechanisms: dict[str, str] = {}
        self._probes: dict[str, Thread] = {}

    def apply_to(self, dealer: zmq.Socket[bytes]) -> None:
        """Set a socket's CURVE keys. While the cluster key is being rotated, calls try each cluster key in turn."""
        if self._read_key is None:
            return
        key = self._read_key()
        self._servers = len(key.servers)
        dealer.setsockopt(zmq.CURVE_PUBLICKEY, key.pair.public)
        dealer.setsockopt(zmq.CURVE_SECRETKEY, key.pair.secret)
        dealer.setsockopt(zmq.CURVE_SERVERKEY, key.servers[next(self._attempts) % self._servers])

    def diagnose(self, endpoint: str, failure: Failure | None) -> str:
        """Return why authentication failed at ``endpoint``, or an empty string if no reason is known."""
        if failure is Failure.UNKNOWN_KEY:
            return _UNKNOWN_KEY
        if failure is None:
            self._hang_ups.pop(endpoint, None)
            return ""
        self._hang_ups[endpoint] += 1
        probe = self._probes.get(endpoint)
        if probe is None or not probe.is_alive():
            probe = self._probes[endpoint] = Thread(target=self._probe, args=[endpoint], daemon=True)
            probe.start()
        mechanism = self._mechanisms.get(endpoint)
        if self._read_key is None:
            return _NO_KEY if mechanism == _ENCRYPTED else ""
        if mechanism == _ENCRYPTED:
            return _OTHER_CLUSTER if self._hang_ups[endpoint] >= _HANG_UPS * self._servers else ""
        return _NOT_SECURED if mechanism == _PLAIN else ""

    def _probe(self, endpoint: str) -> None:
        self._mechanisms[endpoint] = _mechanism(endpoint)


def _mechanism(endpoint: str) -> str:
    """Return the security mechanism of the server at ``tcp://host:port``, or an empty string if it is not ZeroMQ."""
    host, port = split_address(endpoint)
    greeting = b""
    try:
        with socket.create_connection((host, int(port)), _PROBE_TIMEOUT_SECONDS) as connection:
            connection.sendall(_GREETING)
            while len(greeting) < _MECHANISM_ENDS and (part := connection.recv(_MECHANISM_ENDS)):
                greeting += part
    except OSError, UnicodeError:
        return ""
    return greeting[_MECHANISM_AT:_MECHANISM_ENDS].rstrip(b"\0").decode(errors="replace")
