"""The client's key, and why nodes do not let it in.

libzmq tells a client of an unknown key, and nothing more: a node that wants a key, or has another one than the client
expects, just hangs up, as one does that ends. What the node speaks stands in the greeting that it begins with.

Source: the ZMTP 3.1 specification (rfc.zeromq.org/spec/37), "Greeting".
"""

from __future__ import annotations

import os
import socket
from collections import Counter
from enum import Enum, auto
from itertools import count
from pathlib import Path
from threading import Thread

import zmq

from kvbus.security.key_files import client_key

_PATIENCE_SECONDS = 2.0
# Signature and major version: upon them the other end sends all of its own greeting.
_GREETING = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03"
_MECHANISM_AT, _MECHANISM_ENDS = 12, 32
_PLAIN, _ENCRYPTED = "NULL", "CURVE"
# A node that ends may hang up as well, but not again and again.
_HANG_UPS = 3

_UNKNOWN_KEY = "this client's key is not known there; have it added to the nodes' clients.toml"
_NO_KEY = "only clients with a key are let in; name a key file (key=…, kvbus --key or KVBUS_KEY)"
_NEEDS_NONE = (
    "plain text is spoken there; connect without a key (unset KVBUS_KEY, or key=''), or to the cluster that it is for"
)
_OTHER_CLUSTER = (
    "that cluster has another key than this client's file says; connect to the right one, or get the file anew"
)


class Failure(Enum):
    """How a handshake ended: the node does not know the key, or it hung up."""

    UNKNOWN_KEY = auto()
    HUNG_UP = auto()


class Credentials:
    """What a client shows to nodes: the key in the file at ``path``, or where that is None in that of KVBUS_KEY.

    An empty path is no key. The file is read for each connection, so a new one counts from the next.

    Raises:
        ConfigError: the file cannot be used.
    """

    def __init__(self, path: str | Path | None) -> None:
        chosen = os.environ.get("KVBUS_KEY") if path is None else path
        # Absolute, as a program may change its directory before it connects again.
        self._path = Path(chosen).absolute() if chosen else None
        self._servers = len(client_key(self._path).servers) if self._path is not None else 0
        self._attempts = count()
        self._hang_ups: Counter[str] = Counter()
        self._spoken: dict[str, str] = {}
        self._asked: dict[str, Thread] = {}

    def show(self, connecting: zmq.Socket[bytes]) -> None:
        """Give a socket the key that it connects with; while the cluster's is replaced, a node may have either."""
        if self._path is None:
            return
        key = client_key(self._path)
        self._servers = len(key.servers)
        connecting.setsockopt(zmq.CURVE_PUBLICKEY, key.own.public)
        connecting.setsockopt(zmq.CURVE_SECRETKEY, key.own.secret)
        connecting.setsockopt(zmq.CURVE_SERVERKEY, key.servers[next(self._attempts) % self._servers])

    def refusal(self, endpoint: str, failure: Failure | None) -> str:
        """Return why the node at ``endpoint`` does not let this client in, as far as that is known; else nothing."""
        if failure is Failure.UNKNOWN_KEY:
            return _UNKNOWN_KEY
        if failure is None:
            self._hang_ups.pop(endpoint, None)
            return ""
        self._hang_ups[endpoint] += 1
        asked = self._asked.get(endpoint)
        if asked is None or not asked.is_alive():
            asked = self._asked[endpoint] = Thread(target=self._ask, args=[endpoint], daemon=True)
            asked.start()
        spoken = self._spoken.get(endpoint)
        if self._path is None:
            return _NO_KEY if spoken == _ENCRYPTED else ""
        if spoken == _ENCRYPTED:
            return _OTHER_CLUSTER if self._hang_ups[endpoint] >= _HANG_UPS * self._servers else ""
        return _NEEDS_NONE if spoken == _PLAIN else ""

    def _ask(self, endpoint: str) -> None:
        self._spoken[endpoint] = _mechanism(endpoint)


def _mechanism(endpoint: str) -> str:
    """Return the security mechanism of who listens at ``tcp://host:port``; empty if that is not ZeroMQ."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    greeting = b""
    try:
        with socket.create_connection((host.strip("[]"), int(port)), _PATIENCE_SECONDS) as connection:
            connection.sendall(_GREETING)
            while len(greeting) < _MECHANISM_ENDS and (part := connection.recv(_MECHANISM_ENDS)):
                greeting += part
    except OSError:
        return ""
    return greeting[_MECHANISM_AT:_MECHANISM_ENDS].rstrip(b"\0").decode(errors="replace")
