"""A Redis gateway without sockets, in front of a simulated cluster."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import hiredis

from kvbus.client.api.operation import Operation
from kvbus.client.api.scan import Scan, ScanPage
from kvbus.core.keyspace import Keyspace
from kvbus.gateway.clock import Clock
from kvbus.gateway.listeners import Gateway
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.redis.connection import RedisConnection
from kvbus.gateway.redis.scripts.pool import MAX_WORKERS
from kvbus.gateway.redis.service import Service
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import User, Users
from kvbus.testing.harness.simulated import SimulatedCluster

KEYSPACES = {
    "one": {"mode": "cp", "placement": "one"},
    "tags": {"mode": "cp", "placement": "tags"},
    "default": {"mode": "ap", "conflicts": "newest"},
    "newest": {"mode": "ap", "conflicts": "newest", "placement": "tags"},
    "typed": {"mode": "cp", "placement": "one", "typed": True},
    "typed-ap": {"mode": "ap", "typed": True},
}
DATABASES = dict(enumerate(KEYSPACES))
PASSWORD = "correct-horse-battery"
_PATIENCE_SECONDS = 120
_ITERATION_SECONDS = 0.001
STOPPED_CLOCK = Clock(lambda: 1000.0, lambda: 1000.0, lambda: 0.5)
"""The clock of tests in which no description becomes old and no deadline passes."""


def simulated_cluster(nodes: int = 1, seed: int = 0, **settings) -> SimulatedCluster:
    quorum = nodes // 2 + 1
    keyspaces = {
        name: Keyspace(name=name, n=nodes, r=quorum, w=quorum, **each, **settings) for name, each in KEYSPACES.items()
    }
    return SimulatedCluster(nodes, keyspaces, seed=seed)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose time passes only when ``now`` is increased, or while a ``Wire`` waits."""

    now = 1000.0

    def time(self) -> float:
        return self.now


class AwaitableClient:
    """Gives a simulated client the interface of ``AsyncClient``.

    ``calls`` lists the names of the calls so far. ``before`` and ``after`` map a name to a function that runs once
    around the next such call, for example to write concurrently or to raise a timeout.
    """

    def __init__(self, client) -> None:
        self._client = client
        self.calls = []
        self.before = {}
        self.after = {}

    def __getattr__(self, name):
        async def call(*arguments, **options):
            self.calls.append(name)
            await asyncio.sleep(0)
            self.before.pop(name, lambda: None)()
            result = (self._scan_page if name == "scan_page" else getattr(self._client, name))(*arguments, **options)
            await asyncio.sleep(0)
            self.after.pop(name, lambda: None)()
            return result

        return call

    def _scan_page(self, prefix, *, cursor, page_keys, **options):
        scan = Scan(self._client._defaults, prefix, False, page_keys, options)
        scan.cursor = cursor
        entries = scan.on_page(self._client._one(scan.next_page(Operation)))
        return ScanPage(entries, scan.cursor, scan.degraded)


class Error(str):
    """An error reply."""

    __slots__ = ()


class Wire(asyncio.Transport):
    """Both ends of a connection to the gateway. Calling it sends one command and returns the reply."""

    def __init__(self, gateway: SimulatedGateway) -> None:
        super().__init__()
        self._loop, self._admission = gateway.loop, gateway.service.script_pool.admission
        self.received = bytearray()
        self.has_ended = False
        self._reader = hiredis.Reader(replyError=Error, notEnoughData=...)
        self._is_reading = True
        self._is_closing = False
        self._protocol = gateway.run(lambda: RedisConnection(gateway.service, set()))
        self._protocol.connection_made(self)

    def __call__(self, *arguments):
        return self.pipeline(arguments)[0]

    def pipeline(self, *commands):
        """Send commands at once and return their replies. A command is a tuple, or a string of words."""
        self.send(b"".join(map(packed, commands)))
        return self.replies(len(commands))

    def send(self, data: bytes) -> None:
        """Deliver bytes when the event loop next runs."""
        if not self._is_reading:
            self.wait(lambda: self._is_reading or self.has_ended)
        if not self._is_closing:
            self._loop.call_soon(self._protocol.data_received, data)

    def send_eof(self) -> None:
        self.wait(lambda: self._is_reading or self.has_ended)
        if not self._is_closing and not self._loop.run_until_complete(self._eof()):
            self.close()

    async def _eof(self) -> bool:
        return self._protocol.eof_received()

    def replies(self, count: int | None = None) -> list:
        """Return ``count`` replies, or all replies until the gateway ends the connection."""
        found = []

        def is_complete() -> bool:
            while len(found) != count and (reply := self._reader.gets()) is not ...:
                found.append(reply)
            return len(found) == count or self.has_ended

        self.wait(is_complete)
        return found

    def wait(self, is_done) -> None:
        async def poll() -> None:
            give_up = self._loop.time() + _PATIENCE_SECONDS
            await asyncio.sleep(0)
            while not is_done():
                assert self._loop.time() < give_up, "the gateway hangs"
                # A script runs in a real process, and takes no virtual time.
                if self._admission._free == MAX_WORKERS:
                    self._loop.now += _ITERATION_SECONDS
                await asyncio.sleep(0)

        self._loop.run_until_complete(poll())

    def write(self, data) -> None:
        assert not self.has_ended
        self.received += data
        self._reader.feed(data)

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.has_ended = True

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = self.has_ended = True
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close


def packed(command) -> bytes:
    if len(command) == 1 and isinstance(command[0], str):
        command = command[0]
    return hiredis.pack_command(tuple(command.split() if isinstance(command, str) else command))


class SimulatedGateway:
    """A gateway whose event loop runs only while a ``Wire`` waits."""

    def __init__(
        self, cluster, loop, *, has_password=False, allow_flush=True, node=None, deadline_ms=15_000, scripts=True
    ) -> None:
        self.loop = loop
        self.client = AwaitableClient(cluster.client(node))
        clock = Clock(loop.time, loop.time, Random(0).random)
        user = User("shop", self.client, clock=clock)
        users = Users({PASSWORD: user}) if has_password else Users({}, user)
        settings = Settings(
            [],
            redis=Address("127.0.0.1", 0),
            databases=DATABASES,
            allow_flush=allow_flush,
            redis_deadline_ms=deadline_ms,
            scripts=scripts,
        )
        self.metrics = Metrics()
        self.service = Service(Gateway(settings, users, self.metrics, None), clock)

    def run(self, function):
        async def call():
            return function()

        return self.loop.run_until_complete(call())

    def connect(self, keyspace: str = "one") -> Wire:
        wire = Wire(self)
        if number := list(KEYSPACES).index(keyspace):
            assert wire("SELECT", number) == b"OK"
        return wire


@contextmanager
def simulated_gateway(cluster, **options) -> Iterator[SimulatedGateway]:
    """Run a gateway, and assert afterwards that none of its callbacks has raised an exception."""
    crashes = []
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: crashes.append(context))
        gateway = SimulatedGateway(cluster, runner.get_loop(), **options)
        try:
            yield gateway
        finally:
            runner.run(gateway.service.close())
    assert crashes == []
