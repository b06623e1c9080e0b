"""The workload that restores one tenant in place with ``--exact``, beside writers, lock holders and queue workers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random

from kvbus.client.aio.transaction import AsyncTransaction
from kvbus.client.failures import LockLost, LockTimeout
from kvbus.client.layers.queue import AsyncQueue
from kvbus.core.backup.refusal import is_restoring
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks import live_restores as checks
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.checks.live_restores import COUNTER, COUNTER_BITS, JOB, LEDGER, RECEIPT, Hold, State, Write
from kvbus.torture.swarm.live_restores.applications import Application
from kvbus.torture.swarm.live_restores.restorer import Outcome, Restorer

TENANTS_KEYSPACE = Keyspace(name="tenants", mode="cp", placement="tags")
CHECKER = "tenant restore"
_NAME, _RESTORED, _OTHER = TENANTS_KEYSPACE.name, "acme", "globex"
_WRITE_SECONDS, _WORK_SECONDS, _LOCK_SECONDS = 0.4, 0.4, 1.5
"""The average pauses of an application's tasks."""
_MAX_JOB_DELAY_MS, _LEASE_MS, _MAX_ATTEMPTS, _LOCK_TTL_MS = 3000, 5000, 1000, 10_000


class TenantRestore:
    """Runs the applications of two tenants, and restores one of them, until the virtual time ``end``."""

    def __init__(self, world: World, rng: Random, end: float) -> None:
        self._rng, self._restorer = rng, Restorer(world, rng, end)
        self._writes: dict[str, dict[int, Write]] = {_RESTORED: {}, _OTHER: {}}
        self._holds: dict[str, list[Hold]] = {_RESTORED: [], _OTHER: []}
        self._refused_locks: list[str] = []
        self._backup: State = {}
        self._final: State = {}
        self._outcome = Outcome()
        self._applications = [
            self._start(Application(world, rng, _NAME, end), tag) for tag in (_RESTORED, _RESTORED, _OTHER)
        ]
        self._restorer.start(self._back_up_and_restore(end - world.timeline.now))

    def finish(self) -> None:
        """Stop the applications, and let the operator finish the restore. The cluster must have recovered."""
        for application in self._applications:
            application.interrupt()
            application.start(application.client.close())
        self._restorer.finish()

    def read_all(self) -> None:
        """Advance the time until the final keys have been read."""
        self._final = self._restorer.read(_NAME)

    def verdict(self, *, clocks_are_right: bool) -> Verdict:
        writes, final, fenced_at = self._writes[_RESTORED], self._final, self._outcome.fenced_at
        violations = [
            *self._restorer.problems,
            *self._refused_locks,
            *checks.untouched_violations(_OTHER, self._writes[_OTHER], final),
        ]
        # A restore that has not begun to write keys may undo nothing at all.
        has_written = fenced_at < inf
        violations += checks.later_write_violations(_RESTORED, writes, final, fenced_at if has_written else -inf)
        if self._outcome.is_complete and has_written:
            violations += checks.restored_violations(_RESTORED, writes, self._backup, final, fenced_at)
        for tag, holds in self._holds.items() if clocks_are_right else ():
            violations += checks.lock_violations(tag, holds)
        success = (
            f"the restore was {'finished' if self._outcome.is_complete else 'abandoned'}, and kept all later writes"
        )
        return verdict_of(CHECKER, violations, success, sum(map(len, self._writes.values())))

    def _start(self, application: Application, tag: str) -> Application:
        application.repeat(partial(self._hold_lock, application, tag), _LOCK_SECONDS)
        queue = application.client.queue(JOB, int, lease_ms=_LEASE_MS, max_attempts=_MAX_ATTEMPTS)
        application.repeat(partial(self._write, application, queue, tag), _WRITE_SECONDS)
        application.repeat(partial(self._work, application, queue), _WORK_SECONDS)
        return application

    async def _back_up_and_restore(self, seconds: float) -> None:
        await asyncio.sleep(seconds * self._rng.uniform(0.05, 0.2))
        saved = await self._restorer.insist(partial(self._restorer.back_up, _NAME))
        self._backup = saved.state
        await asyncio.sleep(seconds * self._rng.uniform(0.05, 0.3))
        self._outcome = await self._restorer.carry_out(saved, _NAME, _RESTORED)

    async def _write(self, application: Application, queue: AsyncQueue[int], tag: str) -> None:
        """Increment a counter, or run a transaction that may add a job."""
        draw, number = self._rng.random(), len(self._writes[tag])
        if draw < 1 / 3:
            write = self._writes[tag][number] = Write(application.now)
            counter, bit = divmod(number, COUNTER_BITS)
            await application.record(write, application.client.incr(f"{COUNTER}{{{tag}}}{counter}", 1 << bit))
        elif draw < 2 / 3:
            await self._transact(application, tag, Write(application.now))
        else:
            delay_ms = self._rng.randrange(_MAX_JOB_DELAY_MS)

            async def add_job(transaction: AsyncTransaction) -> None:
                queue.within(transaction).put(number, delay_ms=delay_ms, tag=tag)

            await self._transact(application, tag, Write(application.now, adds_job=True), add_job)

    async def _work(self, application: Application, queue: AsyncQueue[int]) -> None:
        """Take a job of any tenant, and acknowledge it together with its work."""
        try:
            job = await queue.claim()
        except ClientError:
            return
        if job is not None:
            await asyncio.sleep(self._rng.uniform(0, _WORK_SECONDS))
            await self._transact(application, str(job.tag), Write(application.now, finished_job=job.value), job.ack)

    async def _transact(
        self,
        application: Application,
        tag: str,
        write: Write,
        also: Callable[[AsyncTransaction], Awaitable[object]] | None = None,
    ) -> None:
        number, ledger = len(self._writes[tag]), f"{LEDGER}{{{tag}}}"
        self._writes[tag][number] = write

        async def append(transaction: AsyncTransaction) -> None:
            transaction.put(ledger, b"%b %d" % (await transaction.get(ledger) or b"", number))
            transaction.put(f"{RECEIPT}{{{tag}}}{number}", "paid")
            if also is not None:
                await also(transaction)

        await application.record(write, application.client.transact(append))

    async def _hold_lock(self, application: Application, tag: str) -> None:
        lock = application.client.lock(f"lock/{{{tag}}}", ttl_ms=_LOCK_TTL_MS, timeout_ms=0)
        try:
            await lock.acquire()
        except (ClientError, LockTimeout) as error:
            if is_restoring(error.__cause__):
                self._refused_locks.append(f"the lock of {tag} was refused because of the restore")
            return
        acquired_at = application.now
        await asyncio.sleep(self._rng.uniform(0, 2 * _LOCK_SECONDS))
        if lock.is_held:
            self._holds[tag].append(Hold(acquired_at, application.now))
        with suppress(LockLost):
            await lock.release()
