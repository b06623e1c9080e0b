"""The workload that restores a backup into a new keyspace and into an empty one, which applications try to use.

A restore without ``--overwrite`` has no permission to replace a key. It must either refuse the keyspace, or keep the
application away until it has finished.
"""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random

from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.checks.live_restores import State, Write, plain_violations
from kvbus.torture.swarm.live_restores.applications import Application
from kvbus.torture.swarm.live_restores.commands import Saved
from kvbus.torture.swarm.live_restores.restorer import Outcome, Restorer

CHECKER = "plain restore"
_SOURCE, _NEW, _EMPTY = "original", "new-copy", "empty-copy"
_KEYS = [b"key/%d" % number for number in range(24)]
_OLD_VALUE, _NEW_VALUE = b"saved", b"written"
_WRITE_SECONDS = 0.15
_MAX_START_SECONDS = 0.02
"""An application starts within this time of the check for keys, so its first write may or may not precede the fence."""


@dataclass(slots=True)
class _Copy:
    """A keyspace that receives the backup. ``writes`` has the last put of each key."""

    name: str
    application: Application | None = None
    writes: dict[bytes, Write] = field(default_factory=dict[bytes, Write])
    outcome: Outcome = field(default_factory=Outcome)
    final: State = field(default_factory=dict[bytes, list[bytes]])


class PlainRestores:
    """The restores of a keyspace in ``mode``, and the applications of their targets, until the virtual time ``end``."""

    def __init__(self, world: World, rng: Random, mode: str, end: float) -> None:
        self._world, self._rng, self._mode, self._end = world, rng, mode, end
        self._restorer, self._copies = Restorer(world, rng, end), [_Copy(_NEW), _Copy(_EMPTY)]
        self._backup: State = {}
        self._restorer.start(self._back_up())

    def finish(self) -> None:
        """Let the operator finish the restores, and stop the applications. The cluster must have recovered."""
        self._restorer.finish()
        for application in filter(None, (each.application for each in self._copies)):
            application.start(application.client.close())

    def read_all(self) -> None:
        """Advance the time until the final keys have been read."""
        for copy in self._copies:
            copy.final = self._restorer.read(copy.name)

    def verdict(self, *, ap_writes_after: float) -> Verdict:
        """Check both targets. Faults may have destroyed the AP writes that were sent before ``ap_writes_after``."""
        safe_after, violations = ap_writes_after if self._mode == "ap" else -inf, [*self._restorer.problems]
        for copy in self._copies:
            is_whole = copy.outcome.is_complete and copy.outcome.fenced_at > safe_after
            found = plain_violations(copy.writes, _NEW_VALUE, self._backup if is_whole else {}, copy.final, safe_after)
            violations += [f"{copy.name}: {each}" for each in found]
        finished = sum(each.outcome.is_complete for each in self._copies)
        success = f"{finished} of {len(self._copies)} restores succeeded, and no acknowledged write was replaced"
        return verdict_of(CHECKER, violations, success, sum(len(each.writes) for each in self._copies))

    async def _back_up(self) -> None:
        restorer, seconds = self._restorer, self._end - self._world.timeline.now
        settings = {"mode": self._mode, **({"r": "quorum", "w": "quorum"} if self._mode == "ap" else {})}
        async with restorer.connect() as client:
            for name in (_SOURCE, _EMPTY):
                await restorer.insist(partial(client.admin, "keyspace", {"name": name, **settings}))
            items = dict.fromkeys(_KEYS, _OLD_VALUE)
            await restorer.insist(lambda: client.put_many(items, keyspace=_SOURCE, raise_on_error=True))
        saved = await restorer.insist(partial(restorer.back_up, _SOURCE))
        self._backup = saved.state
        for copy in self._copies:
            restorer.start(self._restore(copy, saved, self._rng.uniform(0, seconds / 2)))

    async def _restore(self, copy: _Copy, saved: Saved, delay_seconds: float) -> None:
        await asyncio.sleep(delay_seconds)
        rng = self._rng
        beside = rng.choice([None, rng.choice(self._world.members())])
        application = copy.application = Application(self._world, rng, copy.name, self._end, beside)

        def start_writing() -> None:
            if not (application.is_running or copy.writes):
                application.suspend(rng.uniform(0, _MAX_START_SECONDS))
                application.repeat(partial(self._put, copy, application), _WRITE_SECONDS)

        copy.outcome = await self._restorer.carry_out(saved, copy.name, on_verified=start_writing)

    async def _put(self, copy: _Copy, application: Application) -> None:
        """Replace a key that no earlier put can have replaced. Half of the keys are left to the restore."""
        if unwritten := [key for key in _KEYS[::2] if key not in copy.writes or copy.writes[key].has_failed]:
            write = copy.writes[unwritten[0]] = Write(application.now)
            await application.record(write, application.client.put(unwritten[0], _NEW_VALUE))
