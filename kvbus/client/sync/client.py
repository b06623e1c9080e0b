"""The blocking shell: send, poll, receive. No thread of its own, no event loop."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from pathlib import Path
from random import getrandbits, random
from select import POLLIN, poll
from time import monotonic, sleep
from typing import Self

from kvbus.client.api.member_id import ANYBODY, Expected
from kvbus.client.api.operation import WRITES, Operation
from kvbus.client.api.options import client_terms
from kvbus.client.api.requests import Text
from kvbus.client.api.watch import Change
from kvbus.client.machine.state_machine import ClientMachine, Routing
from kvbus.client.machine.timeouts import unknown
from kvbus.client.sync.operations import CLIENT_NAME, BlockingOperations
from kvbus.client.sync.shared_polling import Call, Turns
from kvbus.client.transport.connection import Connection
from kvbus.client.transport.credentials import Credentials
from kvbus.client.transport.sockets import Wiring
from kvbus.client.url import parse_addresses, parse_url
from kvbus.core.keyspace import DEFAULT_KEYSPACE


class Client(BlockingOperations):
    """A blocking client of one cluster; safe to share between threads.

    ``addresses``: one or more nodes, ``tcp://host:port``; the others are learnt from them. ``keyspace``: used where an
    operation names none. ``deadline_ms``: how long an operation may take where it says nothing else. ``routing``:
    "topology" sends each request to a replica, "direct" all to the first address that can be reached. ``packing``:
    whether operations that are issued together share frames. ``expected``: which node must answer at an address, where
    that is known; elsewhere all that are used belong to one cluster, that of the first. ``key``: the file with this
    client's key, for a cluster that has keys; if it is not given, that of the variable KVBUS_KEY.

    ::

        with Client(["tcp://127.0.0.1:7400"]) as client:
            reply = client.put(b"cart", b"apple")
            client.put(b"cart", b"apple,pear", ctx=reply.ctx)
            client.get(b"cart").value  # b"apple,pear"

    Every operation raises a :class:`kvbus.errors.ClientError`; its ``definite`` tells whether surely nothing was
    applied.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        keyspace: str = DEFAULT_KEYSPACE,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        expected: Expected = ANYBODY,
        key: str | Path | None = None,
    ) -> None:
        super().__init__(client_terms(keyspace, deadline_ms), monotonic, sleep, random)
        self._addresses, self._packing, self._expected = parse_addresses(addresses), packing, expected
        self._routing: Routing = routing
        self._key = key
        self._closed = False
        # One for each process that a fork has made: another thread may have held the parent's for ever.
        self._turns = {os.getpid(): Turns()}
        self._connect()

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        expected: Expected = ANYBODY,
        key: str | Path | None = None,
    ) -> Self:
        """Open a client of the cluster at ``kvbus://host:port,host:port/keyspace``.

        Raises:
            ConfigError: the URL has another form.
        """
        where, keyspace = parse_url(url)
        return cls(
            where,
            keyspace=keyspace,
            deadline_ms=deadline_ms,
            routing=routing,
            packing=packing,
            expected=expected,
            key=key,
        )

    def watch(self, prefix: Text = b"", *, initial: bool = True, beat_s: float = 10.0) -> Generator[Change, None, None]:
        """Tell what the keys with ``prefix`` hold, and from then on what changes, for ever.

        The last state of each key is told, and never an older one after a newer one; states in between may be left out.
        A :class:`~kvbus.client.api.watch.Change` without a key says that all has been told: after what there is at the
        beginning (which ``initial=False`` leaves out), and every ``beat_s`` seconds in which nothing changes. Where
        none comes, nodes cannot be reached. It has connections and a thread of its own, until the generator is closed.

        ::

            for change in client.watch("cart/"):
                if change.key is not None:
                    print(change.key, change.values)
        """
        from kvbus.client.aio.client import AsyncClient
        from kvbus.client.sync.watch import changes_in_thread

        async def watch() -> AsyncGenerator[Change, None]:
            async with AsyncClient(
                self._addresses,
                keyspace=self._terms.keyspace,
                deadline_ms=self._terms.deadline_ms,
                routing=self._routing,
                expected=self._expected,
                key=self._key,
            ) as client:
                async for change in client.watch(prefix, initial=initial, beat_s=beat_s):
                    yield change

        return changes_in_thread(watch)

    def close(self) -> None:
        """Close every connection; the client cannot be used afterwards."""
        self._closed = True
        if os.getpid() != self._process:
            return
        turns = self._turns[self._process]
        if turns.is_nested:
            # A signal's handler leaves the connections to the call that it interrupted.
            return
        call = Call(())
        try:
            turns.enter(call)
            with turns.lock:
                self._begin_change(turns)
                self._wiring.close()
                self._is_changing = False
                turns.tell()
        finally:
            # In this order: a signal's handler may raise in between.
            call.has_ended = True
            turns.leave()

    def _connect(self) -> None:
        self._machine = ClientMachine(
            self._addresses,
            routing=self._routing,
            packing=self._packing,
            client_name=CLIENT_NAME,
            first_home=getrandbits(16),
            expected=self._expected,
        )
        # ZeroMQ's sockets must not be touched without the lock, their descriptors may be waited for.
        self._poller = poll()
        self._takers: dict[int, tuple[Callable[[Connection], None], Connection]] = {}
        self._opened: list[Connection] = []
        self._wiring = Wiring(self._machine, self._watch, self._unwatch, Credentials(self._key))
        # Last: a signal's handler may raise before.
        self._process, self._is_changing = os.getpid(), False

    def _begin_change(self, turns: Turns) -> None:
        """Begin to change the client's state; who has done so sets ``_is_changing`` back.

        If that is set already, a signal's handler raised an exception in the middle of a change, and requests or
        replies may be lost. New connections are made then, over which reads go again.
        """
        if self._is_changing:
            self._wiring.give_up()
            self._connect()
            for operation in turns.under_way():
                if operation.kind in WRITES:
                    operation.settle(unknown("a signal's handler interrupted the client", "interrupted"))
                else:
                    self._machine.submit(operation)
        self._is_changing = True

    def _run(self, operations: Sequence[Operation]) -> None:
        """Submit the operations and wait until all are settled; of several threads one waits for the network."""
        process = os.getpid()
        turns = self._turns.get(process) or self._turns.setdefault(process, Turns())
        if turns.is_nested:
            self._run_apart(operations)
            return
        call = Call(operations)
        try:
            turns.enter(call)
            with turns.lock:
                if process != self._process:
                    # After a fork the connections are the parent's.
                    self._connect()
                if self._closed:
                    raise RuntimeError("the client is closed; open a new one")
                self._begin_change(turns)
                if turns.leads(call):
                    # What happened to the connections since the last call decides where requests go.
                    self._take(self._poller.poll(0))
                for operation in operations:
                    self._machine.submit(operation)
                call.is_under_way = True
                self._exchange()
                self._is_changing = False
                turns.tell()
            while not call.is_over():
                if turns.leads(call):
                    self._advance(turns)
                else:
                    call.wait()
        finally:
            # In this order: a signal's handler may raise in between.
            call.has_ended = True
            turns.leave()

    def _run_apart(self, operations: Sequence[Operation]) -> None:
        """Run the operations over connections of their own."""
        keyspace, deadline_ms, _ = self._terms
        with Client(
            self._addresses,
            keyspace=keyspace,
            deadline_ms=deadline_ms,
            routing=self._routing,
            packing=self._packing,
            expected=self._expected,
            key=self._key,
        ) as other:
            other._run(operations)

    def _advance(self, turns: Turns) -> None:
        """Wait for the network, and do what is to be done then."""
        ready = self._poller.poll(self._patience_ms)
        with turns.lock:
            self._begin_change(turns)
            if self._closed:
                self._wiring.close()
            else:
                self._take(ready)
                self._exchange()
            self._is_changing = False
            turns.tell()

    def _take(self, ready: Sequence[tuple[int, int]]) -> None:
        """Take what the connections have."""
        for descriptor, _ in ready:
            if descriptor in self._takers:
                take, connection = self._takers[descriptor]
                take(connection)
        self._machine.sweep(monotonic())
        self._wiring.follow()
        # A descriptor tells of news only after a first look that found none.
        opened, self._opened = self._opened, []
        for connection in opened:
            if not connection.socket.closed:
                self._wiring.take_changes(connection)

    def _exchange(self) -> None:
        """Send all that can be sent, and take the replies that sending came upon: no descriptor tells of them."""
        while readable := [connection for connection in self._wiring.transmit() if connection.readable()]:
            for connection in readable:
                self._wiring.take_replies(connection)
        self._patience_ms = int(self._wiring.patience() * 1000)

    def _watch(self, connection: Connection) -> None:
        self._opened.append(connection)
        for socket, take in (
            (connection.socket, self._wiring.take_replies),
            (connection.monitor, self._wiring.take_changes),
        ):
            self._takers[socket.fileno()] = (take, connection)
            self._poller.register(socket, POLLIN)

    def _unwatch(self, connection: Connection) -> None:
        for socket in (connection.socket, connection.monitor):
            del self._takers[socket.fileno()]
            self._poller.unregister(socket)
