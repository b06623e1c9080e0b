"""The sockets that a machine wants: opened, closed, written and read on its behalf."""

from __future__ import annotations

import os
from collections.abc import Callable
from random import random
from threading import Thread
from time import monotonic
from typing import Any
from weakref import finalize

import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import SWEEP_SECONDS, ClientMachine
from kvbus.client.transport.address_rotation import Attempts
from kvbus.client.transport.connection import Connection
from kvbus.client.transport.credentials import Credentials
from kvbus.errors import ConfigError
from kvbus.system.dns import HostNames

_QUICK_SECONDS = 0.001
_RECONNECT_SECONDS = 0.05

# ZeroMQ opens five files for a context and four for a connection.
_FILES = 9

OnConnection = Callable[[Connection], None]


def _shortage(files: int) -> str:
    """Return why this process cannot open so many more files; empty if it can.

    ZeroMQ does not say so of a connection, and ends the process where it lacks one for a context.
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


def _close_all(process: int, context: zmq.Context[zmq.Socket[bytes]], connections: dict[str, Connection]) -> None:
    # What a fork has copied belongs to the process that made it.
    if os.getpid() == process:
        for connection in connections.values():
            connection.close()
        context.term()


def _close_remains(context: zmq.Context[zmq.Socket[bytes]], connections: dict[str, Connection]) -> None:
    """Close what an exception has left in any state; ZeroMQ may wait for ever for a socket that is half made."""
    for connection in connections.values():
        if not connection.socket.closed:
            connection.close()
    context.destroy(0)


class Wiring:
    """One connection a node. ``on_open`` and ``on_close`` let the shell watch a connection's descriptors."""

    def __init__(
        self, machine: ClientMachine, on_open: OnConnection, on_close: OnConnection, credentials: Credentials
    ) -> None:
        self.machine = machine
        self._credentials = credentials
        self.connections: dict[str, Connection] = {}
        self._on_open = on_open
        self._on_close = on_close
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        self._end: finalize[..., Any] | None = None
        self._names = HostNames(may_wait=True)
        # Nodes that are not reached yet, or not any more.
        self._attempts: dict[str, Attempts] = {}
        self._look_at = 0.0

    def follow(self) -> None:
        """Open and close connections until they are those that the machine wants."""
        links = self.machine.links
        if links.changed:
            links.changed = False
            wanted = links.addresses
            for address in [known for known in (*self.connections, *self._attempts) if known not in wanted]:
                self._attempts.pop(address, None)
                if address in self.connections:
                    self._drop(self.connections.pop(address))
            for address in wanted:
                if address not in self.connections and address not in self._attempts:
                    self._attempts[address] = Attempts(self._names, address, monotonic())
            self._look_at = 0.0
        if links.outdated:
            for address in self.machine.outdated():
                del links.outdated[address]
                if address in self.connections:
                    self._reconnect(address)
        if self._attempts and monotonic() >= self._look_at:
            for address, attempts in list(self._attempts.items()):
                if links.is_up(address):
                    del self._attempts[address]
                else:
                    self._attempt(attempts)
            self._look_at = monotonic() + self.patience()

    def patience(self) -> float:
        """Return how many seconds the shell may wait for news: nothing tells it that a name's address was found."""
        if not self._attempts:
            return SWEEP_SECONDS
        now = monotonic()
        return _QUICK_SECONDS if any(attempts.is_quick(now) for attempts in self._attempts.values()) else SWEEP_SECONDS

    def transmit(self) -> list[Connection]:
        """Send all that can be sent; return the connections that were used, also in vain."""
        now = monotonic()
        used: dict[str, Connection] = {}
        for address, request_id, body in self.machine.flush(now):
            connection = used[address] = self.connections[address]
            if not connection.send(body):
                self.machine.not_sent(request_id, now)
        return list(used.values())

    def take_replies(self, connection: Connection) -> None:
        """Hand the replies that wait to the machine."""
        received, address, now = self.machine.received, connection.address, monotonic()
        for body in connection.receive():
            received(address, body, now)

    def take_changes(self, connection: Connection) -> None:
        """Tell the machine what became of the connection; the replies that came before go first."""
        address = connection.address
        for state in connection.changes():
            self.take_replies(connection)
            if state is LinkState.DOWN:
                self._reconnect(address)
                return
            self.machine.link_changed(address, state, monotonic())

    def close(self) -> None:
        """Settle what is open and close every socket."""
        self.machine.close()
        for connection in self.connections.values():
            self._drop(connection)
        self.connections.clear()
        self._attempts.clear()
        if self._end is not None:
            self._end()

    def give_up(self) -> None:
        """Close every socket after an exception in the middle of a change; settle nothing, and wait for nothing."""
        if self._end is not None and self._end.detach() is not None:
            Thread(target=_close_remains, args=(self._context, self.connections), daemon=True).start()

    def _reconnect(self, address: str) -> None:
        """Give a lost connection up, and make another one when it is time to."""
        lost = self.connections.pop(address)
        self._drop(lost)
        refusal = self._credentials.refusal(lost.endpoint, lost.failure)
        attempts = self._attempts.get(address)
        if attempts is None or self.machine.links.is_up(address):
            attempts = self._attempts[address] = Attempts(self._names, address, monotonic(), pause=_RECONNECT_SECONDS)
        self.machine.link_changed(address, LinkState.CONNECTING if attempts.has_more else LinkState.DOWN, monotonic())
        shortage = _shortage(1)
        if shortage:
            self.machine.link_failed(address, shortage)
        elif refusal and not attempts.has_more:
            self.machine.link_failed(address, refusal, is_refused=True)
            attempts.rest(monotonic(), random())
        self._attempt(attempts)

    def _attempt(self, attempts: Attempts) -> None:
        """Connect to the next address of a node, if it is time to; also where a stranger answers at one of several."""
        address, now = attempts.address, monotonic()
        is_connected = address in self.connections
        if is_connected and not (attempts.is_named and self.machine.links.is_refused(address)):
            return
        trouble = _shortage(_FILES)
        endpoint = None if trouble else attempts.next(now)
        if endpoint is None:
            trouble = trouble or attempts.trouble(now)
            if trouble and not is_connected:
                self.machine.link_failed(address, trouble)
            return
        if is_connected:
            self._drop(self.connections.pop(address))
            self.machine.link_changed(address, LinkState.CONNECTING, now)
        try:
            connection = Connection(self._open_context(), address, endpoint, self._credentials)
        except (zmq.ZMQError, ConfigError) as error:
            self.machine.link_failed(address, str(error))
            return
        self.connections[address] = connection
        self._on_open(connection)

    def _open_context(self) -> zmq.Context[zmq.Socket[bytes]]:
        if self._context is None:
            self._context = zmq.Context()
            # A context waits for its open sockets, so what nobody closed goes with this. Not at the end of the process,
            # where a thread may be using them still.
            end = finalize(self, _close_all, os.getpid(), self._context, self.connections)
            end.atexit = False
            self._end = end
        return self._context

    def _drop(self, connection: Connection) -> None:
        self._on_close(connection)
        connection.close()
