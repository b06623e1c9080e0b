"""Takes backups during a swarm run, and checks that they contain the writes that they must contain.

One client writes a *chain* of keys across all keyspaces. Each write begins after the previous one has ended. A backup
must contain every write that was acknowledged before it began. If it contains a CP write, it must also contain every
acknowledged CP write that is earlier in the chain.

All backups go to one location with ``--keep``, and a disaster drill follows when the faults have ended.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

from kvbus.backup.manifest import Manifest
from kvbus.backup.procedure import BackupOptions
from kvbus.backup.steps import AdminRequest
from kvbus.errors import ClientError, NoQuorum
from kvbus.sim.plain_client import Fields
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.swarm.backup_drill import Drill
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from kvbus.torture.swarm.backup_location import Location
from kvbus.torture.swarm.session import Session

CHECKER = "backups"
_PREFIX = b"chain/"
_DAY_MS = 86_400_000
_POLL_SECONDS, _SLOW_SECONDS = 0.01, 0.2
_BURST_SECONDS = 0.12
"""How long the chain is written at full speed after a backup has asked a node to pause its writes."""


class ChainWrite(NamedTuple):
    """One write of the chain. ``acknowledged_at`` is infinite if the write failed or its outcome is unknown."""

    keyspace: str
    is_cp: bool
    started_at: float
    acknowledged_at: float


class TakenBackup(NamedTuple):
    """The start time of a backup that succeeded, and the positions in the chain of the writes that it contains."""

    started_at: float
    positions: frozenset[int]


def backup_violation(chain: Sequence[ChainWrite], backup: TakenBackup, ap_writes_after: float = -inf) -> str:
    """Describe how a backup violates its guarantees. Return an empty string if the backup is correct.

    An AP write that began before ``ap_writes_after`` is exempt, because faults may have destroyed it.
    """
    last_cp = max((position for position in backup.positions if chain[position].is_cp), default=-1)
    for position, write in enumerate(chain):
        if position in backup.positions or write.acknowledged_at == inf:
            continue
        lacks = f"the backup of {backup.started_at:.3f} s lacks write {position} to {write.keyspace}"
        if write.acknowledged_at < backup.started_at and (write.is_cp or write.started_at > ap_writes_after):
            return f"{lacks}, which was acknowledged at {write.acknowledged_at:.3f} s"
        if write.is_cp and position < last_cp:
            return f"{lacks}, but has the later CP write {last_cp}"
    return ""


class Backups:
    """Takes backups while the chain is written. ``sessions`` returns a session for each keyspace.

    Attributes:
        running: The number of backups in progress.
        last_error: The reason why the latest backup failed, or None if it succeeded.
    """

    def __init__(self, world: World, rng: Random, sessions: Callable[[], Sequence[Session]]) -> None:
        self._world, self._rng, self._sessions = world, rng, sessions
        self.driver = SimulatedDriver(world, rng)
        self.driver.on_request = self._speed_up
        self.chain: list[ChainWrite] = []
        self.taken: list[TakenBackup] = []
        self.running = 0
        self.last_error: ClientError | None = None
        self._burst_until = self._written_at = -inf
        self._location, self._started, self._drill_violation = Location(), 0, ""

    def write_chain(self, end: float) -> None:
        """Extend the chain until the virtual time ``end``."""
        timeline = self._world.timeline
        now = timeline.now
        if now >= end:
            return
        if self._burst_until <= now < self._written_at + _SLOW_SECONDS:
            timeline.at(now + _POLL_SECONDS, partial(self.write_chain, end))
            return
        sessions = self._sessions()
        if now < self._burst_until:
            sessions = [session for session in sessions if session.mode == "cp"] or sessions
        session, position, self._written_at = self._rng.choice(sessions), len(self.chain), now
        self.chain.append(ChainWrite(session.keyspace, session.mode == "cp", now, inf))

        def on_reply(reply: Fields | None) -> None:
            is_acknowledged = reply is not None and reply["ok"] is True and not reply.get("degraded")
            if is_acknowledged:
                self.chain[position] = self.chain[position]._replace(acknowledged_at=timeline.now)
            timeline.at(timeline.now + (0.0 if is_acknowledged else _POLL_SECONDS), partial(self.write_chain, end))

        # A node whose clock is ahead sees these TTLs as expired, and must export the records all the same.
        ttl = {"ttl_ms": _DAY_MS} if position % 2 else {}
        put = {"op": "put", "key": _PREFIX + b"%d" % position, "value": b"x", **ttl}
        session.send(session.choose_member(), put if session.mode == "cp" else {**put, "cl": "quorum"}, on_reply)

    def take(self) -> None:
        """Start a backup of all keyspaces. Every third one has ``--cl one``."""
        self.running += 1
        self._started += 1
        options = BackupOptions(run_id=self._rng.randbytes(8), allows_stale=not self._started % 3)
        finished = partial(self._finished, self._world.timeline.now)
        self._location.back_up(self.driver, options, finished, keep=1 + self._started % 2)

    def run_drill(self) -> None:
        """Run the disaster drill. The caller must restart all nodes afterwards."""
        self._drill_violation = Drill(self._world, self.driver, self._location, self._sessions(), self._rng).run()

    def verdict(self, ap_writes_after: float) -> Verdict:
        """Check every backup that succeeded. The latest backup, which ran without faults, must have succeeded."""
        violations = [backup_violation(self.chain, backup, ap_writes_after) for backup in self.taken]
        violations += [self._location.violation, self._drill_violation]
        if self.running or self.last_error is not None:
            violations.append(f"the backup of the recovered cluster failed: {self.last_error or 'it did not finish'}")
        violation = next(filter(None, violations), "")
        reason = violation or "every backup had the writes that it promises, and was kept until another one replaced it"
        return Verdict(checker=CHECKER, ok=not violation, reason=reason, judged=len(self.taken))

    def _speed_up(self, request: AdminRequest) -> None:
        if request.operation == "pause":
            self._burst_until = self._world.timeline.now + _BURST_SECONDS

    def _finished(self, started_at: float, result: Manifest | ClientError) -> None:
        self.running -= 1
        if isinstance(result, ClientError):
            self.last_error = result
        elif result.degraded:
            self.last_error = NoQuorum(f"it is degraded in {', '.join(result.degraded)}")
        else:
            self.last_error = None
            pages = [page for keyspace in result.keyspaces.values() for page in self.driver.pages(keyspace)]
            keys = [key for page in pages for key in page.keys if key.startswith(_PREFIX)]
            self.taken.append(TakenBackup(started_at, frozenset(int(key.removeprefix(_PREFIX)) for key in keys)))
