"""The operator of restores, who interrupts their commands, and then repeats or abandons them as the manual says."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any

from kvbus.backup.markers import read_markers
from kvbus.backup.survey import survey_ready_members
from kvbus.errors import BadRequest, ClientError, NoQuorum
from kvbus.sim.world import World
from kvbus.torture.checks.live_restores import State
from kvbus.torture.swarm.live_restores.commands import Command, Saved

_POLL_SECONDS, _RETRY_SECONDS, _FINAL_SECONDS = 0.1, 1.0, 90.0
_MAX_RUN_SECONDS, _MAX_HANG_SECONDS = 2.0, 4.0


@dataclass(slots=True)
class Outcome:
    """The course of one restore.

    Attributes:
        fenced_at: When a run began to write keys. It is the first run since a command last asked to lift the fence.
        is_complete: Whether the last run has succeeded. Otherwise the restore was refused or abandoned.
    """

    fenced_at: float = inf
    is_complete: bool = False


class Restorer(Command):
    """An operator's session. Commands that fail after the virtual time ``end`` wait until :meth:`finish` is called."""

    def __init__(self, world: World, rng: Random, end: float) -> None:
        super().__init__(world, rng)
        self._end, self._has_recovered = end, asyncio.Event()
        self._runs: list[Command] = []
        self._last_error: ClientError | None = None
        self.problems: list[str] = []

    def finish(self) -> None:
        """Advance the time until all commands have ended. The cluster must have recovered."""
        self._has_recovered.set()
        self._world.timeline.poll(_FINAL_SECONDS, lambda: not any(each.is_running for each in (self, *self._runs)))
        if self.is_running:
            self.problems.append(f"a command did not succeed after the faults; its last error was: {self._last_error}")
        for program in self, *self._runs:
            program.interrupt()

    def read(self, keyspace: str) -> State:
        """Advance the time until a keyspace has been read. Report the fence or the marker that it still has."""
        reader, state = Restorer(self._world, self._rng, inf), dict[bytes, list[bytes]]()

        async def scan() -> None:
            async with reader.connect() as client:
                if (await read_markers(client, [keyspace]))[keyspace]:
                    self.problems.append(f"the marker of a restore has remained in {keyspace}")
                entries = client.scan("", with_values=True, keyspace=keyspace)
                found = {entry.key: entry.values async for entry in entries}
            if entries.degraded:
                raise NoQuorum(f"the scan of {keyspace} is degraded")
            state.update(found)

        if any(each.keyspace == keyspace for each in self._world.topology.state.fences):
            self.problems.append(f"a fence has remained in {keyspace}")
        elif keyspace in self._world.processes[self._world.members()[0]].node.keyspaces:
            reader.start(reader.insist(scan))
            reader.finish()
            self.problems += reader.problems
        return state

    async def insist[T](self, command: Callable[[], Awaitable[T]]) -> T:
        """Repeat a command until it succeeds."""
        while True:
            try:
                return await command()
            except ClientError as error:
                self._last_error = error
            await asyncio.sleep(self._rng.uniform(0, _RETRY_SECONDS))
            if self._world.timeline.now > self._end:
                await self._has_recovered.wait()

    async def carry_out(
        self, saved: Saved, into: str, tag: str = "", on_verified: Callable[[], object] = lambda: None
    ) -> Outcome:
        """Restore a backup as :meth:`Command.restore` does, until that has succeeded, is refused or is abandoned."""
        rng, outcome, was_lifted = self._rng, Outcome(), True
        mishaps = [rng.choice(("interrupt", "hang", "hang")) for _ in range(rng.choice((0, 1, 1, 2)))]
        gives_up, runs = rng.random() < 1 / 4, 0

        def on_step(step: str) -> None:
            nonlocal was_lifted
            if step == "verified":
                on_verified()
            elif step == "lifting":
                was_lifted = True
            elif was_lifted:
                outcome.fenced_at, was_lifted = self._world.timeline.now, False

        async def attempt() -> None:
            nonlocal runs
            if runs and gives_up and await self._abandon_fence(into, on_step):
                return
            runs += 1
            run = Command(self._world, rng, on_step)
            error = await self._watch(run, run.restore(saved, into, tag), mishaps.pop() if mishaps else "")
            if error is not None and not (isinstance(error, BadRequest) and "already has keys" in error.message):
                raise error
            outcome.is_complete = error is None

        await self.insist(attempt)
        if runs > 1 and not outcome.is_complete:
            # An earlier run may have opened its fence after an application had written to the empty keyspace.
            await self._has_recovered.wait()
            await self.insist(lambda: self._abandon_fence(into, on_step))
        return outcome

    async def _watch(self, run: Command, work: Coroutine[Any, Any, None], mishap: str) -> ClientError | None:
        """Run a command and return its error. One that hangs is left running, and continues beside the next one."""
        timeline, rng, on_step = self._world.timeline, self._rng, run.on_step
        left_at = timeline.now + rng.uniform(0, _MAX_RUN_SECONDS) if mishap == "interrupt" else inf

        def hang(step: str) -> None:
            nonlocal left_at
            on_step(step)
            if step == "writing":
                run.suspend(rng.uniform(0, _MAX_HANG_SECONDS))
                left_at = timeline.now

        async def error_of() -> ClientError | None:
            try:
                await work
            except ClientError as error:
                return error
            return None

        run.on_step = hang if mishap == "hang" else on_step
        self._runs.append(run)
        task = run.start(error_of())
        while not task.done() and timeline.now < left_at:
            await asyncio.sleep(_POLL_SECONDS)
        if task.done():
            return task.result()
        if mishap == "interrupt":
            run.interrupt()
        return ClientError(f"the operator has left the command after a mishap: {mishap}")

    async def _abandon_fence(self, keyspace: str, on_step: Callable[[str], object]) -> bool:
        """Abandon the restore into ``keyspace`` that ``kvbus status`` shows, and return whether there was one."""
        fences = [each for each in (await self.driver.run(survey_ready_members())).fences if each.keyspace == keyspace]
        for fence in fences:
            on_step("lifting")
            await self.abandon(fence.id)
        return bool(fences)
