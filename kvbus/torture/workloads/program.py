"""Programs: asyncio code that runs beside the other clients of a simulation, with real ``AsyncClient`` objects.

The test fixture lets an event loop drive the simulator. A campaign needs the reverse, because its scenario owns the
timeline. Each callback of a program is therefore an event of that timeline, which also decides their order.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from random import Random
from typing import Any, NoReturn

from kvbus.client import AsyncClient
from kvbus.client.settings import ClientSettings
from kvbus.client.transport.simulation import SimulatedUrl, Simulation, simulated_urls
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.sim.client import ClientShell
from kvbus.sim.timeline import Timeline
from kvbus.sim.world import World

_URL = "program"
_SWEEP_SECONDS = 1.0
"""A client's own timer has nothing to do, because its shell expires the requests."""


class Program:
    """One simulated process with an event loop of its own."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng, self._loop = world, rng, _TimelineLoop(world.timeline)
        self._tasks: list[asyncio.Task[Any]] = []

    @property
    def is_running(self) -> bool:
        return not all(task.done() for task in self._tasks)

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine. An exception that it raises ends the simulation."""
        self._tasks.append(task := self._loop.create_task(coroutine))
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    def interrupt(self) -> None:
        """Cancel the program's coroutines, as Ctrl-C does."""
        for task in self._tasks:
            task.cancel()

    def suspend(self, seconds: float) -> None:
        """Run no further callback for a while, as if the process were busy or stopped."""
        self._loop.resumes_at = max(self._loop.resumes_at, self._world.timeline.now + seconds)

    def open_client[C: AsyncClient](
        self,
        client_class: type[C],
        *,
        keyspace: str = DEFAULT_KEYSPACE,
        deadline_ms: int,
        retry_writes: bool,
        beside: str | None = None,
    ) -> C:
        """Open a client of all members. With ``beside``, it uses only that node and is never partitioned from it."""
        world = self._world

        def connect(settings: ClientSettings) -> Simulation:
            shell = world.attach_client([beside] if beside else world.members(), settings, beside)
            rng = Random(self._rng.getrandbits(64))
            return Simulation(_Transport(shell), self._loop.time, rng, claim_loop=lambda: None)

        simulated_urls[_URL] = SimulatedUrl(keyspace, connect, _unsupported)
        try:
            return client_class.from_url(
                _URL, deadline_ms=deadline_ms, routing="direct" if beside else "topology", retry_writes=retry_writes
            )
        finally:
            del simulated_urls[_URL]


class _TimelineLoop(asyncio.BaseEventLoop):
    """An event loop whose callbacks the timeline runs. It has no sockets and no threads."""

    def __init__(self, timeline: Timeline) -> None:
        super().__init__()
        self._timeline, self.resumes_at = timeline, 0.0

    def __del__(self) -> None:
        """Do not warn that the loop is still open, because it holds no resources."""

    def time(self) -> float:
        return self._timeline.now

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_at(self.time(), callback, *args, context=context)

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._timeline.at(when, partial(self._run, handle, lambda: callback(*args)))
        return handle

    def run_in_executor[*Ts, T](self, executor: object, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def add_reader(self, fd: object, callback: object, *args: object) -> NoReturn:
        """Refuse a socket. A client would start a thread if this method were inherited."""
        _unsupported()

    def call_exception_handler(self, context: object) -> None:
        """Ignore the reports of the garbage collector, whose timing does not depend on the seed."""

    def _run(self, handle: asyncio.TimerHandle, call: Callable[[], object]) -> None:
        if handle.cancelled():
            return
        if self.time() < self.resumes_at:
            self._timeline.at(self.resumes_at, partial(self._run, handle, call))
            return
        asyncio._set_running_loop(self)
        try:
            handle.get_context().run(call)
        finally:
            asyncio._set_running_loop(None)


class _Transport:
    """The transport of a program's client. The shell sends, receives and expires requests by itself."""

    def __init__(self, shell: ClientShell) -> None:
        self.machine, self._shell = shell.machine, shell

    def reconcile(self) -> None:
        """Do nothing, because the shell opens its connections when it is woken."""

    def transmit(self) -> tuple[()]:
        self._shell.wake()
        return ()

    def poll_timeout(self) -> float:
        return _SWEEP_SECONDS

    def close(self) -> None:
        self._shell.close()


def _unsupported(*arguments: object) -> NoReturn:
    raise NotImplementedError("a program can wait only for timers and for its asyncio clients")
