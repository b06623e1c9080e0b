"""The asyncio client.

The client registers ZeroMQ's descriptors directly with the event loop and flushes once per loop iteration. It creates
one future per operation and no tasks. ``zmq.asyncio`` creates a task and a future per message, which costs a third of
the throughput.

ZeroMQ's descriptors are edge-triggered, so every wake-up drains the socket and every send checks it again. A full frame
is sent without waiting for the end of the iteration, so that the nodes can work while the caller issues more
operations.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import getrandbits
from time import monotonic
from typing import Any, Self, cast

from kvbus.client.aio.futures import BatchOperation, FutureOperation, PendingBatch, ReplyFuture
from kvbus.client.aio.operations import ASYNC_CLIENT_NAME, AsyncOperations
from kvbus.client.aio.watch import AsyncWatch, Run
from kvbus.client.api.batch_errors import abort_if_unreachable
from kvbus.client.api.member_id import ANY_MEMBER, Expected
from kvbus.client.api.modify_queues import KeyQueues
from kvbus.client.api.options import default_params, to_bytes
from kvbus.client.api.requests import Text
from kvbus.client.api.watch import Change, Source
from kvbus.client.failures import Unreachable
from kvbus.client.machine.state_machine import ClientMachine, Routing
from kvbus.client.replies import Outcome
from kvbus.client.transport.connection import Connection
from kvbus.client.transport.credentials import Credentials
from kvbus.client.transport.sockets import SocketPool
from kvbus.client.url import parse_addresses, parse_url
from kvbus.core.keyspace import DEFAULT_KEYSPACE

_CHUNK = 8192
"""The maximum number of operations of one batch that are in flight at a time."""


class AsyncClient(AsyncOperations):
    """An asyncio client for one cluster. It is bound to one event loop, either the standard loop or uvloop.

    Single-key operations start immediately and return a future. Operations that are issued in the same iteration of the
    event loop are batched. A cancelled operation may still be applied.

    An operation that fails raises a :class:`kvbus.errors.ClientError`. If the error's ``definite`` is true, nothing was
    applied.

    Args:
        addresses: The addresses of one or more nodes, as ``tcp://host:port``. The client discovers the other nodes.
        keyspace: The keyspace for operations that do not name one.
        deadline_ms: The timeout in milliseconds for operations that do not set one.
        routing: ``"topology"`` sends each request to a replica of its key. ``"direct"`` sends all requests to the first
            reachable address.
        packing: Whether operations that are issued together are batched into shared frames.
        expected: The identity of the node that must respond at each address, if known. Nodes at other addresses must
            belong to the cluster of the first node that the client uses.
        key: The path of the credentials file for a secured cluster. The default is the value of the environment
            variable ``KVBUS_KEY``. An empty string means no credentials.

    Raises:
        ConfigError: An address is malformed, or the credentials file cannot be used.

    Example::

        async with AsyncClient(["tcp://127.0.0.1:7400"]) as client:
            reply = await client.put(b"cart", b"apple")
            pear, plum = client.get(b"pear"), client.get(b"plum")  # both are in flight at once
            print((await pear).values, (await plum).values)
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        keyspace: str = DEFAULT_KEYSPACE,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        expected: Expected = ANY_MEMBER,
        key: str | Path | None = None,
    ) -> None:
        super().__init__(default_params(keyspace, deadline_ms))
        self._make_machine = partial(
            ClientMachine, parse_addresses(addresses), routing=routing, packing=packing, expected=expected
        )
        self._key = key
        self._closed = False
        self._connect()

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        key: str | Path | None = None,
    ) -> Self:
        """Open a client from a cluster URL.

        Args:
            url: A URL of the form ``kvbus://host:port,host:port/keyspace``. The port defaults to 7400, and the keyspace
                defaults to ``default``.
            deadline_ms: The timeout in milliseconds for operations that do not set one.
            routing: ``"topology"`` sends each request to a replica of its key. ``"direct"`` sends all requests to the
                first reachable address.
            packing: Whether operations that are issued together are batched into shared frames.
            key: The path of the credentials file for a secured cluster. The default is the value of the environment
                variable ``KVBUS_KEY``. An empty string means no credentials.

        Returns:
            The new client.

        Raises:
            ConfigError: The URL is malformed, or the credentials file cannot be used.
        """
        addresses, keyspace = parse_url(url)
        return cls(addresses, keyspace=keyspace, deadline_ms=deadline_ms, routing=routing, packing=packing, key=key)

    def _connect(self) -> None:
        self._process = os.getpid()
        self._machine = self._make_machine(client_name=ASYNC_CLIENT_NAME, first_home=getrandbits(16))
        self._wiring = SocketPool(self._machine, self._watch, self._unwatch, Credentials(self._key))
        self._modifying: KeyQueues[asyncio.Future[None]] = KeyQueues()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._flush_scheduled = False
        self._sweep_timer: asyncio.TimerHandle | None = None

    def watch(self, prefix: Text = b"", *, initial: bool = True, beat_s: float = 10.0) -> AsyncGenerator[Change, None]:
        """Yield the current values of the keys that start with ``prefix``, and then their changes, indefinitely.

        The watch delivers the latest state of every key and never delivers an older state after a newer one. It may
        skip intermediate states.

        A :class:`~kvbus.client.api.watch.Change` whose ``key`` is None means that the watch has caught up. This marker
        follows the initial values and is repeated as a heartbeat while nothing changes. If no heartbeat arrives, nodes
        are unreachable.

        Args:
            prefix: The key prefix. The default matches all keys.
            initial: Whether to yield the current values first.
            beat_s: The heartbeat interval in seconds.

        Returns:
            An asynchronous generator of changes.

        Raises:
            ClientError: The keyspace cannot be watched, or this client is not allowed to watch it. The generator raises
                this error.

        Example::

            async for change in client.watch("cart/"):
                if change.key is not None:
                    print(change.key, change.values)
        """
        watch = AsyncWatch(
            self,
            self._connect_to,
            self._terms,
            to_bytes(prefix, "prefix"),
            is_initial=initial,
            beat_seconds=beat_s,
        )
        return watch.changes()

    @asynccontextmanager
    async def _connect_to(self, source: Source) -> AsyncGenerator[Run]:
        """Yield a function that runs operations on one node over a dedicated connection."""
        async with AsyncClient(
            source.address,
            keyspace=self._terms.keyspace,
            deadline_ms=self._terms.deadline_ms,
            routing="direct",
            expected={source.address: source.member},
            key=self._key,
        ) as other:
            yield other._gather

    async def close(self) -> None:
        """Close all connections. The client cannot be used afterwards."""
        if self._closed:
            return
        self._closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._wiring.close()
        self._loop = None

    def _modify_queues(self) -> KeyQueues[asyncio.Future[None]]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._bind(loop)
        return self._modifying

    def _start(self, operation: FutureOperation) -> ReplyFuture[Any]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._bind(loop)
        future: ReplyFuture[Any] = ReplyFuture(loop=loop)
        operation.future = future
        full = self._machine.submit(operation)
        if not self._flush_scheduled:
            self._schedule_flush(loop)
        if full:
            self._send(loop)
        return future

    async def _gather(self, operations: Sequence[BatchOperation]) -> list[Outcome]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._bind(loop)
        for start in range(0, len(operations), _CHUNK):
            if self._closed:
                for operation in operations[start:]:
                    operation.outcome = Unreachable("the client was closed before the request was sent")
                break
            chunk = operations[start : start + _CHUNK]
            future: asyncio.Future[None] = loop.create_future()
            gathering = PendingBatch(future, len(chunk))
            for operation in chunk:
                operation.gathering = gathering
                if self._machine.submit(operation):
                    self._send(loop)
            self._schedule_flush(loop)
            await future
            if not self._closed and abort_if_unreachable(operations, start, start + _CHUNK):
                break
        return [cast("Outcome", operation.outcome) for operation in operations]

    def _bind(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._closed:
            raise RuntimeError("the client is closed; open a new one")
        if os.getpid() != self._process:
            # After a fork, the existing connections belong to the parent.
            self._connect()
        if self._loop is not None:
            raise RuntimeError("an AsyncClient belongs to the event loop that used it first; open one in each loop")
        self._loop = loop

    def _schedule_flush(self, loop: asyncio.AbstractEventLoop) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self._closed:
            return
        self._wiring.reconcile()
        for connection in self._wiring.transmit():
            if connection.readable():
                self._read_replies(connection)
        if self._sweep_timer is None and self._machine.busy:
            self._schedule_sweep()

    def _send(self, loop: asyncio.AbstractEventLoop) -> None:
        """Send immediately. Replies that are found while sending are read after the caller yields to the loop."""
        for connection in self._wiring.transmit():
            if connection.readable():
                loop.call_soon(self._read_if_open, connection)

    def _read_if_open(self, connection: Connection) -> None:
        if not connection.socket.closed:
            self._read_replies(connection)

    def _read_replies(self, connection: Connection) -> None:
        self._wiring.read_replies(connection)
        self._flush_if_needed()

    def _read_events(self, connection: Connection) -> None:
        if connection.socket.closed:
            return
        self._wiring.read_events(connection)
        self._flush_if_needed()

    def _flush_if_needed(self) -> None:
        if self._loop is not None and (self._machine.sendable or self._machine.links.changed):
            self._schedule_flush(self._loop)

    def _sweep(self) -> None:
        self._sweep_timer = None
        self._wiring.reconcile()
        self._machine.sweep(monotonic())
        self._flush_if_needed()
        if self._machine.busy:
            self._schedule_sweep()

    def _schedule_sweep(self) -> None:
        if self._loop is not None:
            self._sweep_timer = self._loop.call_later(self._wiring.poll_timeout(), self._sweep)

    def _watch(self, connection: Connection) -> None:
        if self._loop is not None:
            self._loop.add_reader(connection.socket.fileno(), self._read_replies, connection)
            self._loop.add_reader(connection.monitor.fileno(), self._read_events, connection)
            # The descriptor is edge-triggered and signals events only after the socket was once found empty.
            self._loop.call_soon(self._read_events, connection)

    def _unwatch(self, connection: Connection) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(connection.socket.fileno())
            self._loop.remove_reader(connection.monitor.fileno())
