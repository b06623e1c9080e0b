"""A disaster drill: a majority stops, the survivors are salvaged, and a replacement cluster is restored from them.

The restore is interrupted, and the replacement's scheduled ``kvbus backup --keep 1`` runs after every step. The lost
nodes are only paused, so the run can continue with them after the drill.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, NamedTuple, cast

from kvbus.backup.manifest import Manifest
from kvbus.backup.procedure import BackupOptions
from kvbus.backup.survey import Survey, survey_members
from kvbus.backup.targets import Target, prepare_targets
from kvbus.core.backup.marker import MARKER_KEY, Marker
from kvbus.core.backup.selection import KeySelection
from kvbus.core.history import MIN_HISTORY_MS
from kvbus.core.keyspace import DEFAULT_KEYSPACE, Keyspace
from kvbus.errors import ClientError
from kvbus.sim.plain_client import Fields
from kvbus.sim.world import World
from kvbus.torture.swarm.backup_driver import Callback, SimulatedDriver
from kvbus.torture.swarm.backup_location import Location
from kvbus.torture.swarm.session import Session

_PREFIX = b"drill/"
_WRITES = 8
"""The number of writes to each keyspace before the first node stops, and to each CP keyspace before the last one."""
_SETTLE_SECONDS, _PROCEDURE_SECONDS = 3.0, 240.0
_RESTORE_DELAY_MS = 60_000


class _Write(NamedTuple):
    """An acknowledged write. ``revision`` is 0 in an AP keyspace."""

    keyspace: str
    key: bytes
    revision: int


class Drill:
    """One drill on a cluster that is free of faults."""

    def __init__(
        self, world: World, driver: SimulatedDriver, location: Location, sessions: Sequence[Session], rng: Random
    ) -> None:
        self._world, self._driver, self._location, self._sessions, self._rng = world, driver, location, sessions, rng
        self._writes: list[_Write] = []

    def run(self) -> str:
        """Run the drill, and return the first violation or an empty string. The lost nodes stay paused."""
        world, members = self._world, self._world.members()
        lost = self._rng.sample(members, min(len(members) - 1, len(members) // 2 + 1))
        survivors = [name for name in members if name not in lost]
        try:
            self._back_up(world, self._driver)
            self._back_up(world, self._driver, keyspaces=[DEFAULT_KEYSPACE])
            self._lose(lost, survivors)
            salvage = self._back_up(world, self._driver, allows_stale=True)
            return self._salvage_violation(salvage, lost) or self._restore(salvage)
        except ClientError as error:
            return f"the drill without {', '.join(lost)} failed: {error}"

    def _lose(self, lost: Sequence[str], survivors: Sequence[str]) -> None:
        """Stop the lost nodes, and record the writes that the survivors must have."""
        world, timeline = self._world, self._world.timeline
        self._write(self._sessions, b"early", survivors)
        timeline.run(_SETTLE_SECONDS)
        for name in lost[1:]:
            world.pause(name)
        # From now on, every majority includes a survivor. A witness would store no data, however.
        if not world.topology.witnesses:
            timeline.run(_SETTLE_SECONDS)
            before = len(self._writes)
            self._write([session for session in self._sessions if session.mode == "cp"], b"late", survivors)
            timeline.run(1.0, until=lambda: len(self._writes) >= before + _WRITES // 2)
        for name in lost[:1]:
            world.pause(name)
        if lost and self._rng.random() < 0.5:
            world.lose_power(name := self._rng.choice(survivors))
            world.start(name)
            timeline.run(_SETTLE_SECONDS)

    def _write(self, sessions: Sequence[Session], label: bytes, nodes: Sequence[str]) -> None:
        def on_reply(keyspace: str, key: bytes, reply: Fields | None) -> None:
            if reply is not None and reply["ok"] is True and not reply.get("degraded"):
                self._writes.append(_Write(keyspace, key, cast("int", reply.get("rev", 0))))

        for session in sessions:
            for key in (b"%b%b%d" % (_PREFIX, label, number) for number in range(_WRITES)):
                put = {"op": "put", "key": key, "value": b"x"}
                session.send(self._rng.choice(nodes), put, partial(on_reply, session.keyspace, key))

    def _salvage_violation(self, salvage: Manifest, lost: Sequence[str]) -> str:
        saved = {session.keyspace: self._saved_keys(salvage, session.keyspace) for session in self._sessions}
        for keyspace, key, _ in self._writes:
            owners, partition = self._world.owners(keyspace, key), self._world.partition_of(keyspace, key)
            is_lost = all(owner in lost for owner in owners)
            if is_lost != (partition in salvage.keyspaces[keyspace].missing_partitions):
                return (
                    f"the salvage without {lost} misreports partition {partition} of {keyspace}, which is on {owners}"
                )
            if not is_lost and key not in saved[keyspace]:
                return f"the salvage without {lost} lacks the acknowledged write of {key.decode()} to {keyspace}"
        return ""

    def _saved_keys(self, backup: Manifest, keyspace: str) -> list[bytes]:
        pages = self._driver.pages(backup.keyspaces[keyspace])
        return [key for page in pages for key in page.keys if key.startswith(_PREFIX)]

    def _restore(self, salvage: Manifest) -> str:
        """Restore the drill's keys into a new cluster, with one interruption in each keyspace."""
        default = Keyspace(name=DEFAULT_KEYSPACE, mode=salvage.keyspaces[DEFAULT_KEYSPACE].mode, n=1, r=1, w=1)
        world = World(1, seed=self._rng.getrandbits(32), partitions=2, keyspaces={DEFAULT_KEYSPACE: default})
        clock = world.processes["n1"].clock
        clock.jump_ms(salvage.taken_at_ms + _RESTORE_DELAY_MS - clock.wall_ms())
        world.timeline.run(_SETTLE_SECONDS)
        driver = SimulatedDriver(world, self._rng)
        scheduled_backup = partial(self._back_up, world, driver, cluster="replacement")
        scheduled_backup()
        survey: Survey = _result(world, partial(driver.run, survey_members()))
        # The feed workload has a shorter retention than a command can set.
        targets = [
            Target(name, name, replace(each, history_ms=each.history_ms and MIN_HISTORY_MS))
            for name, each in salvage.keyspaces.items()
        ]
        _result(world, partial(driver.run, prepare_targets(targets, survey, salvage.taken_at_ms, survey.wall_ms(0))))
        scheduled_backup()
        with world.client() as client:
            for keyspace in (session.keyspace for session in self._sessions):
                marker = Marker(salvage.name, {keyspace: keyspace}, KeySelection(_PREFIX))
                items = [(key, b"x") for key in self._saved_keys(salvage, keyspace)]
                client.put(MARKER_KEY, marker.encode(), keyspace=keyspace)
                client.put_many(items[: self._rng.randint(0, len(items))], keyspace=keyspace, raise_on_error=True)
                scheduled_backup(is_restoring=True)
                client.put_many(items, keyspace=keyspace, raise_on_error=True)
                client.delete(MARKER_KEY, keyspace=keyspace)
                issued = max((write.revision for write in self._writes if write.keyspace == keyspace), default=0)
                if issued and (revision := client.put(_PREFIX, b"x", keyspace=keyspace).rev or 0) <= issued:
                    return f"the restored keyspace {keyspace} issued revision {revision} after {issued}"
        if scheduled_backup().degraded:
            return "a backup is degraded although the restore has finished"
        return "" if salvage.name in self._location.manifests else "--keep deleted the backup that was being restored"

    def _back_up(
        self,
        world: World,
        driver: SimulatedDriver,
        *,
        keyspaces: Sequence[str] = (),
        allows_stale: bool = False,
        cluster: str = "original",
        is_restoring: bool = False,
    ) -> Manifest:
        options = BackupOptions(run_id=self._rng.randbytes(8), keyspaces=keyspaces, allows_stale=allows_stale)
        start = partial(self._location.back_up, driver, options, keep=1, cluster=cluster, is_restoring=is_restoring)
        return cast("Manifest", _result(world, start))


def _result(world: World, start: Callable[[Callback], None]) -> Any:
    """Start a procedure, and advance the virtual time until it ends.

    Raises:
        ClientError: The procedure failed or did not end.
    """
    results: list[object] = []
    start(results.append)
    world.timeline.run(_PROCEDURE_SECONDS, until=lambda: bool(results))
    result = results[0] if results else ClientError("the procedure did not end")
    if isinstance(result, ClientError):
        raise result
    return result
