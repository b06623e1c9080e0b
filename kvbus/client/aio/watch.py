"""The asyncio client's watch, which uses one task and one client for each node that it queries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from time import monotonic
from typing import Protocol, cast

from kvbus.client.aio.futures import BatchOperation
from kvbus.client.api.options import RequestParams
from kvbus.client.api.watch import Change, NodeWatch, Source, WatchState, choose_sources, covers
from kvbus.client.replies import Fields, Outcome
from kvbus.errors import BadRequest, ClientError, TooLarge, Unauthorized, UnknownKeyspace, Unsupported

_MAX_BUFFERED = 1000
"""The maximum number of buffered changes. When the buffer is full, the watch stops querying the nodes."""
_PAUSE_SECONDS = 0.1
_AVOID_SECONDS = 2.0
"""How long a failed node is avoided. This is also the longest backoff after repeated failures."""
_MIN_DEADLINE_MS = 5000
"""The minimum timeout of a watch's requests, which are less urgent than the client's other requests may be."""
_PERMANENT_ERRORS = (BadRequest, TooLarge, Unauthorized, UnknownKeyspace, Unsupported)


Run = Callable[[Sequence[BatchOperation]], Awaitable[Sequence[Outcome]]]


class Cluster(Protocol):
    """The cluster information that a watch needs."""

    def hello(self) -> Awaitable[Fields]:
        """Return a node's name, cluster, version, keyspaces and limits."""
        ...

    def topology(self) -> Awaitable[Fields]:
        """Return the nodes and the owners of each partition."""
        ...


def _is_transient(error: BaseException) -> bool:
    """Return whether a retry may succeed, either on another node or later on the same node."""
    return isinstance(error, ClientError) and not isinstance(error, _PERMANENT_ERRORS)


class AsyncWatch:
    """One watch. ``connect`` opens a client for a single node and yields a function that runs operations there."""

    def __init__(
        self,
        cluster: Cluster,
        connect: Callable[[Source], AbstractAsyncContextManager[Run]],
        terms: RequestParams,
        prefix: bytes,
        *,
        is_initial: bool,
        beat_seconds: float,
    ) -> None:
        self._cluster = cluster
        self._connect = connect
        if type(beat_seconds) not in (int, float) or not beat_seconds > 0:
            raise ValueError(f"beat_s must be a number of seconds above 0, not {beat_seconds!r}")
        self._terms = terms._replace(deadline_ms=max(terms.deadline_ms, _MIN_DEADLINE_MS))
        self._prefix = prefix
        self._is_initial, self._beat_seconds = is_initial, beat_seconds
        self._changes: asyncio.Queue[Change | Exception] = asyncio.Queue(_MAX_BUFFERED)
        # A task delivers its whole batch of changes under this lock, so that later changes cannot overtake them.
        self._delivery_lock = asyncio.Lock()
        self._tasks: dict[Source, asyncio.Task[None]] = {}
        self._partitions = 0
        self._begun: set[int] = set()
        # The sources that have caught up since the last heartbeat was delivered.
        self._caught_up: dict[Source, None] = {}
        self._avoided: dict[str, float] = {}

    async def changes(self) -> AsyncGenerator[Change, None]:
        """Yield changes indefinitely.

        Raises:
            ClientError: The keyspace cannot be watched, or this client is not allowed to watch it.
            RuntimeError: The client was closed.
        """
        keeper = asyncio.create_task(self._supervise_or_report())
        try:
            while True:
                change = await self._changes.get()
                if isinstance(change, Exception):
                    raise change
                yield change
        finally:
            for task in (keeper, *self._tasks.values()):
                task.cancel()
            await asyncio.gather(keeper, *self._tasks.values(), return_exceptions=True)

    async def _supervise_or_report(self) -> None:
        try:
            await self._supervise()
        except Exception as error:
            await self._changes.put(error)

    async def _supervise(self) -> None:
        """Keep every partition watched on some node, and replace the nodes that fail.

        Raises:
            Exception: An error occurred that a retry cannot fix.
        """
        told: WatchState | None = None
        pause = _PAUSE_SECONDS
        while True:
            try:
                topology = await self._cluster.topology()
                if told is None:
                    told = await self._begin(topology)
            except ClientError as error:
                if not _is_transient(error):
                    raise
                await asyncio.sleep(_PAUSE_SECONDS)
                continue
            followed = {partition for source in self._tasks for partition in source.partitions}
            missing = [
                each for each in range(len(cast("Sequence[object]", topology["owners"]))) if each not in followed
            ]
            shunned = [address for address, until in self._avoided.items() if until > monotonic()]
            for source in choose_sources(topology, self._terms.keyspace, missing, shunned):
                self._tasks[source] = asyncio.create_task(self._follow(told, source))
            if not self._tasks:
                await asyncio.sleep(_PAUSE_SECONDS)
                continue
            begun = monotonic()
            done, _ = await asyncio.wait(self._tasks.values(), return_when=asyncio.FIRST_COMPLETED)
            for source in [source for source, task in self._tasks.items() if task in done]:
                failure = self._tasks.pop(source).exception()
                self._caught_up.pop(source, None)
                self._avoided[source.address] = monotonic() + _AVOID_SECONDS
                if failure is not None and not _is_transient(failure):
                    raise failure
            # Back off, because every restart reads all keys again.
            pause = min(2 * pause, _AVOID_SECONDS) if monotonic() - begun < _AVOID_SECONDS else _PAUSE_SECONDS
            await asyncio.sleep(pause)

    async def _begin(self, topology: Fields) -> WatchState:
        keyspaces = cast("Mapping[str, Mapping[str, object]]", (await self._cluster.hello())["keyspaces"])
        if self._terms.keyspace not in keyspaces:
            raise UnknownKeyspace(f"no keyspace {self._terms.keyspace!r}; there are: {', '.join(keyspaces)}")
        mode = str(keyspaces[self._terms.keyspace]["mode"])

        def is_older(one: bytes | None, other: bytes | None) -> bool:
            # Import lazily, because a mode's package is large and this comparison is rarely needed.
            from kvbus.plugins import token_dots

            return covers(token_dots(mode, other or b""), token_dots(mode, one or b""))

        self._partitions = len(cast("Sequence[object]", topology["owners"]))
        return WatchState(self._terms, self._prefix, self._partitions, is_older)

    async def _follow(self, told: WatchState, source: Source) -> None:
        """Deliver the changes from one node to the caller until the node fails."""
        tells_first = self._is_initial or not self._begun.isdisjoint(source.partitions)
        async with self._connect(source) as run:
            steps = NodeWatch(told, source, BatchOperation, monotonic, tells_first=tells_first).steps(
                self._beat_seconds
            )
            operations = next(steps)
            while True:
                # Deliver pending changes before the next request, which may block for a long time.
                async with self._delivery_lock:
                    news, told.pending = told.pending, []
                    for change in news:
                        await self._changes.put(change)
                if not operations:
                    self._begun.update(source.partitions)
                    await self._mark_caught_up(source)
                operations = steps.send(await run(cast("Sequence[BatchOperation]", operations)) if operations else ())

    async def _mark_caught_up(self, source: Source) -> None:
        """Record that ``source`` has caught up, and deliver a heartbeat once all sources have."""
        self._caught_up[source] = None
        if sum(len(each.partitions) for each in self._caught_up) == self._partitions:
            self._caught_up.clear()
            await self._changes.put(Change(None))
