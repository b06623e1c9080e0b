"""Authentication on a node's sockets: CURVE encryption, and a ZAP handler that checks each new connection.

ZAP is the ZeroMQ Authentication Protocol. libzmq accepts every connection in two cases: if the socket has no ZAP
domain, and if a domain that is not enforced has no handler. This module therefore always sets and enforces the domain.
If the handler does not respond, the handshake waits until it times out.

Sources: the ZAP specification (rfc.zeromq.org/spec/27), ``ZMQ_ZAP_ENFORCE_DOMAIN`` in zmq_setsockopt(3).
"""

from collections import Counter
from collections.abc import Callable, Mapping
from hashlib import sha256
from math import inf
from pathlib import Path

import zmq
from zmq.utils import z85

from kvbus.core.authorization import Grant, RevokedGrant
from kvbus.errors import ConfigError
from kvbus.runtime.transport.sockets import Log, has_message, monitor_events, open_monitor
from kvbus.security.key_files import CLIENTS_FILE, CLUSTER_FILE, KeyPair, client_grants, cluster_keys

_ZAP_ENDPOINT = "inproc://zeromq.zap.01"
_KEY_CHARACTERS = 40
"""The length of the public key (in Z85) that begins a ZAP user id. The handshake's serial number follows the key."""
# A connection that closes before its handshake does not count as rejected, because health checks do that.
HANDSHAKE_FAILED = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
_WRONG_SERVER_KEY = "wrong server key"
_REASONS = {
    int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH): "no key",
    int(zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC): _WRONG_SERVER_KEY,
}
_OTHER = "protocol"
_UNKNOWN = "unknown key"
_MAX_LOGS_PER_SECOND = 10
_RELOAD_SECONDS = 0.95
"""The minimum time between checks for changed key files. It is just below the poll interval of an idle node."""
_OLD_KEY_SECONDS = 30.0
"""How long the members may still try a server key that was dropped. A socket keeps its key until it dials again."""
_NODE_GRANT = Grant("a node", "admin")
_REVOKED = RevokedGrant()


def handshake_serial(user_id: str) -> int:
    """Return the serial number of the handshake that was given this ZAP user id."""
    return int(user_id[_KEY_CHARACTERS:])


def _digest_of(grants: Mapping[bytes, Grant]) -> int:
    """Return a hash of what the rules permit. It ignores names and order, and fits into a Prometheus sample."""
    rules = [
        (key, grant.role, None if grant.keyspaces is None else sorted(set(grant.keyspaces)))
        for key, grant in sorted(grants.items())
    ]
    return int.from_bytes(sha256(ascii(rules).encode()).digest()[:6])


class ClusterKeys:
    """The cluster's CURVE key pairs, which a node presents to other nodes and accepts from them.

    Raises:
        ConfigError: The cluster's key file is unreadable or invalid.
    """

    def __init__(self, folder: Path) -> None:
        self.pairs = cluster_keys(folder)
        # A bound socket cannot change its key, so this node uses the same key until it restarts.
        self._local_pair = self.pairs[0]

    def update(self, pairs: tuple[KeyPair, ...]) -> None:
        """Adopt the key pairs that are now in the file. This node's own key stays the same until it restarts."""
        self.pairs = (self._local_pair, *(pair for pair in pairs if pair != self._local_pair))

    def configure_server(self, socket: zmq.Socket[bytes], port: str) -> None:
        """Make ``socket`` a CURVE server that accepts only connections that the ZAP handler approves for ``port``."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._local_pair.secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, port.encode())
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def configure_client(self, socket: zmq.Socket[bytes], attempt: int = 0) -> None:
        """Configure ``socket`` to connect with the node's credentials.

        During key rotation the server may use any of the cluster's keys, so each ``attempt`` tries the next one.
        """
        socket.setsockopt(zmq.CURVE_PUBLICKEY, self._local_pair.public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._local_pair.secret)
        socket.setsockopt(zmq.CURVE_SERVERKEY, self.pairs[attempt % len(self.pairs)].public)


class Authenticator:
    """The ZAP handler of one ZeroMQ context. It reloads the key files when they change.

    It must be created before any socket is bound.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], folder: Path, log: Log) -> None:
        self.keys = ClusterKeys(folder)
        self._context = context
        self._folder = folder
        self._log = log
        self._loaded_signatures = self._file_signatures()
        self._grants = client_grants(folder)
        self._is_unreadable = False
        # The digest of the grants, and the time since which they have been in force. The first poll sets that time.
        self._digest, self._applied_at = _digest_of(self._grants), inf
        self._monitors: dict[str, zmq.Socket[bytes]] = {}
        self._checked_at = 0.0
        self._had_old_key_at = -inf
        self._log_budget = _MAX_LOGS_PER_SECOND
        self.refused: Counter[tuple[str, str]] = Counter()
        """Maps (name of a listening port, reason for the rejection) to the number of rejected connections."""
        self._handler = context.socket(zmq.ROUTER)
        self._handler.setsockopt(zmq.LINGER, 0)
        self._handler.bind(_ZAP_ENDPOINT)

    def require_authentication(self, socket: zmq.Socket[bytes], port: str) -> None:
        """Require authentication on ``socket``.

        The port named "client" accepts both clients and nodes. The other ports accept only nodes. This class does not
        monitor the client socket. ``ClientConnections`` does, and reports failed handshakes to
        :meth:`handshake_failed`.
        """
        self.keys.configure_server(socket, port)
        # Initialise the counters to zero, because Prometheus cannot compute a rate from the first sample of a series.
        self.refused.update(dict.fromkeys([(port, reason) for reason in (*_REASONS.values(), _OTHER, _UNKNOWN)], 0))
        if port != "client":
            self._monitors[port] = open_monitor(self._context, socket, port, HANDSHAKE_FAILED)

    def grant(self, user_id: str) -> Grant:
        """Return the current permissions of the connection with this ZAP user id."""
        return self._grant(user_id[:_KEY_CHARACTERS].encode()) or _REVOKED

    def descriptors(self) -> list[int]:
        """Return the edge-triggered descriptors that become readable when a connection arrives or is rejected."""
        return [int(socket.getsockopt(zmq.FD)) for socket in (self._handler, *self._monitors.values())]

    def poll(self, now: float, next_serial: Callable[[], int]) -> None:
        """Answer pending handshakes, count rejected ones, and reload changed key files.

        ``next_serial`` numbers each handshake that is accepted.
        """
        if now - self._checked_at >= _RELOAD_SECONDS:
            self._checked_at, self._log_budget = now, _MAX_LOGS_PER_SECOND
            if len(self.keys.pairs) > 1:
                self._had_old_key_at = now
            self._reload_if_changed()
            self._applied_at = min(self._applied_at, now)
        while has_message(self._handler):
            self._answer(self._handler.recv_multipart(zmq.NOBLOCK), next_serial)
        for port, monitor in self._monitors.items():
            for _, error in monitor_events(monitor):
                self.handshake_failed(port, error)

    def stats(self) -> dict[str, int]:
        """Return the state of the access rules, by which an operator can compare the members."""
        return {
            "access_rules_unreadable": int(self._is_unreadable),
            "access_rules_digest": self._digest,
            "access_rules_age_seconds": int(max(self._checked_at - self._applied_at, 0)),
        }

    def handshake_failed(self, port: str, error: int) -> None:
        """Count and log a handshake that libzmq rejected with a protocol error."""
        reason = _REASONS.get(error, _OTHER)
        # During a key rotation, the members try one server key after the other.
        is_rotating = len(self.keys.pairs) > 1 or self._checked_at < self._had_old_key_at + _OLD_KEY_SECONDS
        if not (reason == _WRONG_SERVER_KEY and port != "client" and is_rotating):
            self._refuse(port, reason)

    def close(self) -> None:
        """Close the handler socket and the monitors."""
        for socket in (self._handler, *self._monitors.values()):
            socket.close(0)

    def _grant(self, key: bytes) -> Grant | None:
        # Accept node keys on the client port too, because a joining node sends its join request to that port.
        return self._grants.get(key) or (_NODE_GRANT if self._is_node(key) else None)

    def _is_node(self, key: bytes) -> bool:
        return any(key == pair.public for pair in self.keys.pairs)

    def _answer(self, request: list[bytes], next_serial: Callable[[], int]) -> None:
        route, delimiter, version, number, domain, address, _, mechanism, *credentials = request
        port = domain.decode()
        key = z85.encode(credentials[0]) if mechanism == b"CURVE" and len(credentials) == 1 else b""
        is_known = self._grant(key) is not None if port == "client" else self._is_node(key)
        status, text = (b"200", b"OK") if is_known else (b"400", _UNKNOWN.encode())
        user = b"%b%d" % (key, next_serial()) if is_known else b""
        self._handler.send_multipart([route, delimiter, version, number, status, text, user, b""], zmq.NOBLOCK)
        if not is_known:
            client_fields = {"address": address.decode(errors="replace").removeprefix("::ffff:"), "key": key.decode()}
            self._refuse(port, _UNKNOWN, client_fields)

    def _refuse(self, port: str, reason: str, client_fields: Mapping[str, str] | None = None) -> None:
        self.refused[port, reason] += 1
        if self._log_budget:
            self._log_budget -= 1
            self._log("connection_refused", {"port": port, "reason": reason, **(client_fields or {})})

    def _file_signatures(self) -> list[tuple[int, ...]]:
        try:
            statuses = [(self._folder / name).stat() for name in (CLUSTER_FILE, CLIENTS_FILE)]
        except OSError:
            return []
        # Include the mode and owner, because correcting a file's permissions does not change its mtime.
        return [
            (each.st_mtime_ns, each.st_ino, each.st_size, each.st_mode, each.st_uid, each.st_gid) for each in statuses
        ]

    def _reload_if_changed(self) -> None:
        signatures = self._file_signatures()
        has_changed = signatures != self._loaded_signatures
        # A read can fail for a reason outside the file, such as a lack of file descriptors.
        if not (has_changed or self._is_unreadable):
            return
        self._loaded_signatures = signatures
        try:
            pairs, grants = cluster_keys(self._folder), client_grants(self._folder)
        except ConfigError as error:
            # The previously loaded credentials remain in effect.
            self._is_unreadable = True
            if has_changed:
                self._log("keys_not_read", {"reason": str(error)})
            return
        self.keys.update(pairs)
        self._grants, self._is_unreadable = grants, False
        if (digest := _digest_of(grants)) != self._digest:
            self._digest, self._applied_at = digest, self._checked_at
        names = sorted({grant.name for grant in grants.values()})
        self._log("keys_read", {"clients": names, "cluster_keys": len(self.keys.pairs)})
