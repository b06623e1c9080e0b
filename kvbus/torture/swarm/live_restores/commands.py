"""The commands ``kvbus backup``, ``kvbus restore`` and ``kvbus restore --abandon`` as simulated processes.

They run the real :class:`~kvbus.backup.restore.Restore` with real clients. Only the driver, the location and the clock
are replaced.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from random import Random
from typing import NamedTuple, cast

from kvbus.backup.abandon import abandon
from kvbus.backup.driver import Driver
from kvbus.backup.manifest import Manifest
from kvbus.backup.page_writer import BulkClient
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.restore import Restore
from kvbus.backup.steps import AdminRequest, Procedure
from kvbus.backup.survey import survey_members
from kvbus.backup.targets import select_targets
from kvbus.client import AsyncClient
from kvbus.core.backup.selection import KeySelection
from kvbus.errors import ClientError, NoQuorum
from kvbus.ports.mode import Limits
from kvbus.sim.clock import true_time_ms
from kvbus.sim.plain_client import Fields
from kvbus.sim.world import World
from kvbus.torture.checks.live_restores import State
from kvbus.torture.swarm.backup_driver import Callback, SavedPages, SimulatedDriver
from kvbus.torture.workloads.program import Program

_DEADLINE_MS = 15_000
_MAX_READ_SECONDS = 0.6


class Saved(NamedTuple):
    """A backup of one keyspace."""

    manifest: Manifest
    source: SavedPages

    @property
    def state(self) -> State:
        state: dict[bytes, list[bytes]] = {}
        for page in self.source.pages.values():
            for key, value, _, _ in page.rows():
                state.setdefault(key, []).append(value)
        return state


class _CommandDriver(SimulatedDriver):
    """A driver that drops its unsent requests when it is killed, because they could otherwise open a fence later."""

    def _send(self, node: str, fields: Fields, seconds: float, callback: Callback) -> None:
        if self.is_alive:
            super()._send(node, fields, seconds, callback)


class AwaitableDriver(Driver):
    """A driver for asyncio code that leaves all steps to a :class:`SimulatedDriver`."""

    def __init__(self, world: World, rng: Random) -> None:
        self.simulated = _CommandDriver(world, rng)

    async def run[T](self, procedure: Procedure[T]) -> T:
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.simulated.run(procedure, lambda result: None if future.done() else future.set_result(result))
        if isinstance(result := await future, ClientError):
            raise result
        return cast("T", result)


class Command(Program):
    """The process of a command.

    Attributes:
        on_step: Receives ``"verified"`` when a restore has read its backup, ``"writing"`` before it writes the first
            key behind its fence, and ``"lifting"`` when the command asks a node to lift a fence.
    """

    def __init__(self, world: World, rng: Random, on_step: Callable[[str], object] = lambda step: None) -> None:
        super().__init__(world, rng)
        self.driver, self.on_step = AwaitableDriver(world, rng), on_step
        self.driver.simulated.on_request = self._on_request
        self._is_writing = False

    def interrupt(self) -> None:
        self.driver.simulated.is_alive = False
        super().interrupt()

    def connect(self, client_class: type[AsyncClient] = AsyncClient) -> AsyncClient:
        return self.open_client(client_class, deadline_ms=_DEADLINE_MS, retry_writes=client_class is not BulkClient)

    async def back_up(self, keyspace: str) -> Saved:
        backup = Backup(BackupOptions(run_id=self._rng.randbytes(8), keyspaces=[keyspace]), lambda done, total: None)
        manifest = backup.manifest(await self.driver.run(backup.run()), "sim", local_ms=0)
        if manifest.degraded:
            raise NoQuorum(f"the backup of {keyspace} is degraded")
        return Saved(manifest, SavedPages(self.driver.simulated, manifest.keyspaces[keyspace]))

    async def restore(self, saved: Saved, into: str, tag: str) -> None:
        """Restore the tenant ``tag`` with ``--exact``. Without a tag, restore all keys into an empty keyspace."""
        restore = Restore(
            source=saved.source,
            manifest=saved.manifest,
            targets=select_targets(saved.manifest, (), into),
            selection=KeySelection(tag=tag.encode()),
            overwrite=bool(tag),
            if_absent=False,
            clock=lambda: true_time_ms(self._world.timeline),
            open_client=self.connect,
            warn=lambda warning: None,
            track_progress=self._track_progress,
            confirm_exact=(lambda changes: None) if tag else None,
        )
        await restore.run(self.driver, await self.driver.run(survey_members()), Limits().value_bytes)

    async def abandon(self, restore_id: int) -> None:
        async with self.connect() as client:
            await abandon(self.driver, client, restore_id)

    @contextmanager
    def _track_progress(self, phase: str, unit: str) -> Generator[Callable[[int, int], None]]:
        """Let each phase wait for the location, so that applications can act between the steps of a small restore."""
        self.suspend(seconds := self._rng.uniform(0, _MAX_READ_SECONDS))
        if phase == "verifying":
            self._world.timeline.at(self._world.timeline.now + seconds, lambda: self.on_step("verified"))
        elif phase.startswith("restoring") and not self._is_writing:
            self._is_writing = True
            self.on_step("writing")
        yield lambda done, total: None

    def _on_request(self, request: AdminRequest) -> None:
        if request.operation == "lift_fence":
            self.on_step("lifting")
