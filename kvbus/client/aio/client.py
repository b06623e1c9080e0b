"""The asyncio shell: ZeroMQ's descriptors in the event loop, one flush a turn, one future an operation, no task.

``zmq.asyncio`` costs a task and a future a message, a third of the throughput. ZeroMQ's descriptors are
edge-triggered: whoever wakes up drains until nothing is left, and whoever sends looks again. A full frame does not
wait for its turn's end: the nodes work while the caller issues more.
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

from kvbus.client.aio.futures import Awaited, Gathered, Gathering, ReplyFuture
from kvbus.client.aio.operations import ASYNC_CLIENT_NAME, AsyncOperations
from kvbus.client.aio.watch import AsyncWatch, Run
from kvbus.client.api.batch_errors import given_up
from kvbus.client.api.member_id import ANYBODY, Expected
from kvbus.client.api.modify_queues import KeyQueues
from kvbus.client.api.options import client_terms, to_bytes
from kvbus.client.api.requests import Text
from kvbus.client.api.watch import Change, Source
from kvbus.client.failures import Unreachable
from kvbus.client.machine.state_machine import ClientMachine, Routing
from kvbus.client.replies import Outcome
from kvbus.client.transport.connection import Connection
from kvbus.client.transport.credentials import Credentials
from kvbus.client.transport.sockets import Wiring
from kvbus.client.url import parse_addresses, parse_url
from kvbus.core.keyspace import DEFAULT_KEYSPACE

_CHUNK = 8192
"""How many operations of one get_many or put_many are open at a time."""


class AsyncClient(AsyncOperations):
    """An asyncio client of one cluster; for one event loop, standard or uvloop.

    Arguments as for :class:`kvbus.client.Client`. Single operations return a future and start at once: what is issued
    in one turn of the loop shares frames. A cancelled operation may still be applied.

    ::

        async with AsyncClient(["tcp://127.0.0.1:7400"]) as client:
            reply = await client.put(b"cart", b"apple")
            pear, plum = client.get(b"pear"), client.get(b"plum")  # under way together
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
        expected: Expected = ANYBODY,
        key: str | Path | None = None,
    ) -> None:
        super().__init__(client_terms(keyspace, deadline_ms))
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
        """Open a client of the cluster at ``kvbus://host:port,host:port/keyspace``.

        Raises:
            ConfigError: the URL has another form.
        """
        addresses, keyspace = parse_url(url)
        return cls(addresses, keyspace=keyspace, deadline_ms=deadline_ms, routing=routing, packing=packing, key=key)

    def _connect(self) -> None:
        self._process = os.getpid()
        self._machine = self._make_machine(client_name=ASYNC_CLIENT_NAME, first_home=getrandbits(16))
        self._wiring = Wiring(self._machine, self._watch, self._unwatch, Credentials(self._key))
        self._modifying: KeyQueues[asyncio.Future[None]] = KeyQueues()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._flush_scheduled = False
        self._sweep_timer: asyncio.TimerHandle | None = None

    def watch(self, prefix: Text = b"", *, initial: bool = True, beat_s: float = 10.0) -> AsyncGenerator[Change, None]:
        """Tell what the keys with ``prefix`` hold, and from then on what changes, for ever.

        The last state of each key is told, and never an older one after a newer one; states in between may be left out.
        A :class:`~kvbus.client.api.watch.Change` without a key says that all has been told: after what there is at the
        beginning (which ``initial=False`` leaves out), and every ``beat_s`` seconds in which nothing changes. Where
        none comes, nodes cannot be reached.

        ::

            async for change in client.watch("cart/"):
                if change.key is not None:
                    print(change.key, change.values)
        """
        watch = AsyncWatch(
            self,
            self._at,
            self._terms,
            to_bytes(prefix, "prefix"),
            is_initial=initial,
            beat_seconds=beat_s,
        )
        return watch.changes()

    @asynccontextmanager
    async def _at(self, source: Source) -> AsyncGenerator[Run]:
        """Give what runs operations at one node, over a connection of its own."""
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
        """Close every connection; the client cannot be used afterwards."""
        if self._closed:
            return
        self._closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._wiring.close()
        self._loop = None

    def _turns(self) -> KeyQueues[asyncio.Future[None]]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._bind(loop)
        return self._modifying

    def _start(self, operation: Awaited) -> ReplyFuture[Any]:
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

    async def _gather(self, operations: Sequence[Gathered]) -> list[Outcome]:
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
            gathering = Gathering(future, len(chunk))
            for operation in chunk:
                operation.gathering = gathering
                if self._machine.submit(operation):
                    self._send(loop)
            self._schedule_flush(loop)
            await future
            if not self._closed and given_up(operations, start, start + _CHUNK):
                break
        return [cast("Outcome", operation.outcome) for operation in operations]

    def _bind(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._closed:
            raise RuntimeError("the client is closed; open a new one")
        if os.getpid() != self._process:
            # After a fork the connections are the parent's.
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
        self._wiring.follow()
        for connection in self._wiring.transmit():
            if connection.readable():
                self._take_replies(connection)
        if self._sweep_timer is None and self._machine.busy:
            self._arm()

    def _send(self, loop: asyncio.AbstractEventLoop) -> None:
        """Send within the caller's turn; replies that the sending came upon are taken after it."""
        for connection in self._wiring.transmit():
            if connection.readable():
                loop.call_soon(self._look_again, connection)

    def _look_again(self, connection: Connection) -> None:
        if not connection.socket.closed:
            self._take_replies(connection)

    def _take_replies(self, connection: Connection) -> None:
        self._wiring.take_replies(connection)
        self._go_on()

    def _take_changes(self, connection: Connection) -> None:
        if connection.socket.closed:
            return
        self._wiring.take_changes(connection)
        self._go_on()

    def _go_on(self) -> None:
        if self._loop is not None and (self._machine.sendable or self._machine.links.changed):
            self._schedule_flush(self._loop)

    def _sweep(self) -> None:
        self._sweep_timer = None
        self._wiring.follow()
        self._machine.sweep(monotonic())
        self._go_on()
        if self._machine.busy:
            self._arm()

    def _arm(self) -> None:
        if self._loop is not None:
            self._sweep_timer = self._loop.call_later(self._wiring.patience(), self._sweep)

    def _watch(self, connection: Connection) -> None:
        if self._loop is not None:
            self._loop.add_reader(connection.socket.fileno(), self._take_replies, connection)
            self._loop.add_reader(connection.monitor.fileno(), self._take_changes, connection)
            # A descriptor tells of news only after a first look that found none.
            self._loop.call_soon(self._take_changes, connection)

    def _unwatch(self, connection: Connection) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(connection.socket.fileno())
            self._loop.remove_reader(connection.monitor.fileno())
