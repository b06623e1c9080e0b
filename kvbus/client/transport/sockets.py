"""The socket pool, which opens, closes, reads and writes connections on behalf of the state machine."""

import os
from _thread import start_new_thread
from collections.abc import Callable
from contextlib import suppress
from random import random
from time import monotonic
from typing import Any
from weakref import finalize

import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import SWEEP_SECONDS, ClientMachine
from kvbus.client.settings import ClientSettings
from kvbus.client.transport.address_rotation import AddressRotation
from kvbus.client.transport.connection import STALE_SECONDS, DealerConnection
from kvbus.client.transport.credentials import Credentials
from kvbus.errors import ConfigError
from kvbus.system.dns import Resolver

_QUICK_SECONDS = 0.001
_RECONNECT_SECONDS = 0.05

# ZeroMQ opens five file descriptors for a context and four for a connection.
_FILES = 9

OnConnection = Callable[[DealerConnection], None]


def _descriptor_shortage(files: int) -> str:
    """Return why this process cannot open ``files`` more descriptors, or an empty string if it can.

    ZeroMQ does not report this error for a connection, and it aborts the process if a context cannot get a descriptor.
    """
    opened: list[int] = []
    try:
        for _ in range(files):
            opened.append(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return f"{error.strerror}; close some, or raise the limit: ulimit -n"
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return ""


class _Context(zmq.Context[zmq.Socket[bytes]]):
    """A context that only its pool terminates.

    The termination waits for all sockets, and an interrupted call can leave one that nothing closes. Only a pool that
    is closed in order may therefore terminate its context in a thread of the program.
    """

    def __del__(self) -> None:
        """Omit the termination, which would block whichever thread collects the context."""


def _destroy(context: _Context, connections: dict[str, DealerConnection]) -> None:
    """Close sockets whose state is unknown. This may block forever."""
    for connection in connections.values():
        if not connection.socket.closed:
            connection.close()
    context.destroy(0)


def _destroy_in_background(process: int, context: _Context, connections: dict[str, DealerConnection]) -> None:
    # A forked child must not close its parent's sockets.
    if os.getpid() == process:
        _start(_destroy, context, connections)


def _start(cleanup: Callable[..., None], *arguments: object) -> None:
    """Run a cleanup in a new thread. Unlike ``Thread.start``, this takes no lock that an interruption could leak."""
    # An exiting process may start no further thread, and needs no cleanup.
    with suppress(RuntimeError):
        start_new_thread(cleanup, arguments)


class SocketPool:
    """One connection per node. ``on_open`` and ``on_close`` let the client poll each connection's descriptors."""

    def __init__(
        self, machine: ClientMachine, on_open: OnConnection, on_close: OnConnection, settings: ClientSettings
    ) -> None:
        self.machine = machine
        self._credentials = Credentials(settings.key)
        self._failure_timeout_ms = settings.failure_timeout_ms
        self.connections: dict[str, DealerConnection] = {}
        self._on_open = on_open
        self._on_close = on_close
        self._context: _Context | None = None
        self._finalizer: finalize[..., Any] | None = None
        self._resolver = Resolver(may_wait=True)
        # The connection attempts for nodes that are not currently reachable.
        self._rotations: dict[str, AddressRotation] = {}
        self._next_attempt_at = self._check_at = 0.0

    def reconcile(self) -> None:
        """Open and close connections to match the addresses in the state machine."""
        links = self.machine.links
        if links.changed:
            links.changed = False
            for address in [known for known in (*self.connections, *self._rotations) if known not in links.nodes]:
                self._rotations.pop(address, None)
                if address in self.connections:
                    self._drop(self.connections.pop(address))
            for address in links.nodes:
                if address not in self.connections and address not in self._rotations:
                    self._rotations[address] = AddressRotation(self._resolver, address, monotonic())
            self._next_attempt_at = 0.0
        if links.outdated:
            for address in self.machine.outdated():
                del links.outdated[address]
                if address in self.connections:
                    self._reconnect(address)
        if self._rotations and monotonic() >= self._next_attempt_at:
            for address, rotation in list(self._rotations.items()):
                if links.is_up(address):
                    del self._rotations[address]
                else:
                    self._attempt(rotation)
            self._next_attempt_at = monotonic() + self.poll_timeout()

    def poll_timeout(self) -> float:
        """Return the poll timeout in seconds.

        The timeout is short during a DNS lookup, because the end of a lookup does not wake the poll.
        """
        if not self._rotations:
            return SWEEP_SECONDS
        now = monotonic()
        return (
            _QUICK_SECONDS
            if any(rotation.is_lookup_recent(now) for rotation in self._rotations.values())
            else SWEEP_SECONDS
        )

    def transmit(self) -> list[DealerConnection]:
        """Send all ready frames, and return those of the connections used on which replies are waiting.

        A send can clear the descriptor's read signal, so a later poll might not report these replies.
        """
        if (now := monotonic()) > self._check_at:
            self._replace_stale(now)
        used: list[DealerConnection] = []
        for address, request_id, body in self.machine.flush(now):
            connection = self.connections[address]
            if connection not in used:
                used.append(connection)
            if not connection.send(body):
                self.machine.not_sent(request_id, now)
        return used and [connection for connection in used if connection.readable()]

    def _replace_stale(self, now: float) -> None:
        self._check_at = now + STALE_SECONDS
        for address, connection in list(self.connections.items()):
            if self.machine.links.is_up(address) and connection.is_stale():
                self.read_replies(connection)
                self._reconnect(address)

    def read_replies(self, connection: DealerConnection) -> None:
        received, address, now = self.machine.received, connection.address, monotonic()
        for body in connection.receive():
            received(address, body, now)

    def read_events(self, connection: DealerConnection) -> None:
        """Report connection events to the state machine, after the replies that preceded them."""
        address = connection.address
        for state in connection.changes():
            self.read_replies(connection)
            if state is LinkState.DOWN:
                self._reconnect(address)
                return
            self.machine.link_changed(address, state, monotonic())

    def close(self) -> None:
        """Fail all pending operations and close every socket."""
        self.machine.close()
        for connection in self.connections.values():
            self._drop(connection)
        self.connections.clear()
        self._rotations.clear()
        if (context := self._take_context()) is not None:
            context.term()

    def abandon(self) -> None:
        """Close every socket in the background after an interrupted update, without completing any operation.

        If this call is interrupted too, it can be repeated.
        """
        _start(self._close_abandoned)

    def _close_abandoned(self) -> None:
        if (context := self._take_context()) is not None:
            _destroy(context, self.connections)

    def _take_context(self) -> _Context | None:
        """Return the context to the first caller, which must terminate it."""
        return self._context if self._finalizer is not None and self._finalizer.detach() else None

    def _reconnect(self, address: str) -> None:
        """Discard a connection, and open a new one when the backoff allows it."""
        lost = self.connections.pop(address)
        self._drop(lost)
        auth_failure = self._credentials.diagnose(lost.endpoint, lost.failure)
        rotation = self._rotations.get(address)
        if rotation is None or self.machine.links.is_up(address):
            rotation = self._rotations[address] = AddressRotation(
                self._resolver, address, monotonic(), pause=_RECONNECT_SECONDS
            )
        self.machine.link_changed(address, LinkState.CONNECTING if rotation.has_more else LinkState.DOWN, monotonic())
        shortage = _descriptor_shortage(1)
        if shortage:
            self.machine.link_failed(address, shortage)
        elif auth_failure and not rotation.has_more:
            self.machine.link_failed(address, auth_failure, is_refused=True)
            rotation.back_off(monotonic(), random())
        self._attempt(rotation)

    def _attempt(self, rotation: AddressRotation) -> None:
        """Connect to a node's next IP address if an attempt is due.

        If a host name led to a node whose handshake was rejected, that connection is replaced too.
        """
        address, now = rotation.address, monotonic()
        is_connected = address in self.connections
        if is_connected and not (rotation.is_named and self.machine.links.is_refused(address)):
            return
        problem = _descriptor_shortage(_FILES)
        endpoint = None if problem else rotation.next(now)
        if endpoint is None:
            problem = problem or rotation.failure_reason(now)
            if problem and not is_connected:
                self.machine.link_failed(address, problem)
            return
        if is_connected:
            self._drop(self.connections.pop(address))
            self.machine.link_changed(address, LinkState.CONNECTING, now)
        is_repeated = rotation.attempts[endpoint] > 1
        try:
            connection = DealerConnection(
                self._open_context(),
                address,
                endpoint,
                self._credentials,
                self.machine.verified,
                self._failure_timeout_ms,
                is_repeated,
            )
        except (zmq.ZMQError, ConfigError) as error:
            self.machine.link_failed(address, str(error))
            return
        self.connections[address] = connection
        self._on_open(connection)

    def _open_context(self) -> _Context:
        if self._context is None:
            self._context = _Context()
            # The finalizer is disabled at process exit, because another thread may still be using the sockets.
            finalizer = finalize(self, _destroy_in_background, os.getpid(), self._context, self.connections)
            finalizer.atexit = False
            self._finalizer = finalizer
        return self._context

    def _drop(self, connection: DealerConnection) -> None:
        self._on_close(connection)
        connection.close()
