"""The workload that restores a keyspace to random times, while its nodes, its followers and their store fail."""

from collections.abc import Iterator, Mapping
from contextlib import closing
from functools import partial
from itertools import count
from random import Random
from typing import cast

from kvbus.backup.change_table import ChangeTable
from kvbus.backup.fold import END
from kvbus.backup.follower import Follower
from kvbus.backup.manifest import Manifest
from kvbus.backup.periods import find_periods
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.recovery import AmbiguousTime, Recovery, UnreachableTime
from kvbus.backup.selected_pages import SelectedPages, parts_of
from kvbus.backup.steps import Procedure
from kvbus.backup.survey import Survey, survey_members
from kvbus.backup.targets import Target, select_targets
from kvbus.core.backup.page import Page
from kvbus.core.backup.selection import KeySelection
from kvbus.core.keyspace import Keyspace
from kvbus.sim.clock import WALL_EPOCH_MS, true_time_ms
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.checks.point_in_time import Restored, TagWrite, restore_violation
from kvbus.torture.swarm.backup_driver import SavedPages, SimulatedDriver
from kvbus.torture.swarm.session import Session, outcome_of

ARCHIVED_KEYSPACE = Keyspace(name="archived", mode="cp", placement="tags", history_ms=8000)
"""The retention is shorter than a command or a file allows, so that an outage of the followers can leave a gap."""
CHECKER = "point in time"
_NAME = ARCHIVED_KEYSPACE.name
_WRITERS, _KEYS, _PAUSE_SECONDS = 3, 4, 0.3
_TTL_UNIT_MS = 30 * 86_400_000
"""The TTLs are multiples of this time, which no clock's error can blur."""
_INTERVAL_SECONDS, _RESTORE_SECONDS, _FINAL_SECONDS, _FINAL_RESTORES = 1.0, 3.0, 60.0, 12


class _Store:
    """A location in memory. A write fails with the probability ``failure_chance``, before or after it takes effect."""

    is_versioned = False

    def __init__(self, rng: Random, content: Mapping[tuple[str, str], bytes]) -> None:
        self._rng, self.content, self.failure_chance = rng, dict(content), 0.0

    def write(self, folder: str, name: str, data: bytes) -> None:
        draw = self._rng.random()
        if draw >= self.failure_chance / 2:
            self.content[folder, name] = data
        if draw < self.failure_chance:
            raise OSError("the store is unavailable")

    def sync(self, folder: str) -> None:
        """Do nothing, because every write is durable."""

    def read(self, folder: str, name: str, max_bytes: int) -> bytes | None:
        return self.content[folder, name]

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        return ((name, 0.0) for each, name in self.content if each == folder)

    def folders(self, folder: str) -> list[str]:
        return sorted({each.removeprefix(f"{folder}/") for each, _ in self.content})

    def changed_at(self, folder: str, name: str) -> float | None:
        return 0.0 if (folder, name) in self.content else None

    def delete(self, folder: str, name: str) -> None:
        self.content.pop((folder, name), None)

    def cancel(self) -> None:
        """Do nothing, because this store never retries."""


class PointInTime:
    """The writers, the followers and the restores of ``ARCHIVED_KEYSPACE``."""

    def __init__(self, world: World, clients: dict[str, PlainClient], rng: Random) -> None:
        self._world, self._rng, self._end = world, rng, 0.0
        self._session = Session(world, clients, rng, _NAME, ARCHIVED_KEYSPACE.mode)
        self._store, self._operator = _Store(rng, {}), SimulatedDriver(world, rng)
        self._manifests: list[Manifest] = []
        self._pages: dict[int, SavedPages] = {}
        self._writes: dict[bytes, list[TagWrite]] = {}
        self._numbers = count()
        self._restored: list[Restored] = []
        self._refusals: list[str] = []
        self._running = 0

    def start(self, end: float) -> None:
        """Write, archive and restore until the virtual time ``end``. In some runs, two followers overlap."""
        self._end, self._store.failure_chance = end, self._rng.choice((0.0, 0.1, 0.4))
        for _ in range(_WRITERS):
            self._write(b"{%d}" % next(self._numbers))
        for _ in range(self._rng.choice((1, 1, 2))):
            self._follow_and_crash()
        self._restore_now_and_then()

    def verdict(self, *, clocks_are_right: bool) -> Verdict:
        """Let a follower catch up, restore further times, and check all restores. The cluster must have recovered."""
        world, now_ms = self._world, true_time_ms(self._world.timeline)
        self._store.failure_chance, follower = 0.0, self._follow()

        def has_caught_up() -> bool:
            return any(each.to_ms > now_ms for each in find_periods(self._store, self._manifests))

        # An idle keyspace gets an object only once a minute.
        self._end = world.timeline.now + _FINAL_SECONDS
        self._write(b"{%d}" % next(self._numbers))
        world.timeline.poll(_FINAL_SECONDS, has_caught_up)
        follower.is_alive, self._end = False, world.timeline.now
        problems = [] if has_caught_up() or not clocks_are_right else ["the archive did not reach the present"]
        for _ in range(_FINAL_RESTORES):
            self._start_restore(has_cluster=False)
        world.timeline.poll(_FINAL_SECONDS, lambda: not self._running)
        problems += self._refusals if clocks_are_right else ()
        # A reply's revision does not show which rev_base it includes.
        has_one_base = not world.keyspace(_NAME).rev_base
        for restored in self._restored:
            for tag, writes in self._writes.items():
                group = world.topology.raft_group_of[world.partition_of(_NAME, tag)]
                last_rev = restored.revisions[group] if has_one_base else None
                problems.append(restore_violation(tag, writes, restored, last_rev, clocks_are_right=clocks_are_right))
        success = "every restore had a prefix of each log, and stopped at its time"
        return verdict_of(CHECKER, [*filter(None, problems)], success, len(self._restored))

    def _write(self, tag: bytes) -> None:
        """Send a tag's next write. After an unknown outcome, which may take effect later, continue with a new tag."""
        rng, timeline = self._rng, self._world.timeline
        if timeline.now >= self._end:
            return
        writes, number = self._writes.setdefault(tag, []), next(self._numbers)
        state, value, units = dict(writes[-1].state if writes else {}), b"%d" % number, rng.choice((0, 0, 1, 2, 3))
        key, other = (b"%s/%d" % (tag, each) for each in rng.sample(range(_KEYS), 2))
        fields: dict[str, object] = {"ttl_ms": units * _TTL_UNIT_MS} if units else {}
        if (draw := rng.random()) < 0.3 and key in state and units:
            state[key] = state[key][0], units
            fields |= {"op": "touch", "key": key}
        elif draw < 0.4 and key in state:
            del state[key]
            fields = {"op": "delete", "key": key}
        elif draw < 0.7:
            state[key] = value, units
            state.pop(other, None)
            fields |= {"op": "txn", "put": [[key, value]], "delete": [other], "once": value}
        else:
            state[key] = value, units
            fields |= {"op": "put", "key": key, "value": value}
        writes.append(write := TagWrite(state, true_time_ms(timeline)))

        def on_reply(reply: Fields | None) -> None:
            outcome, next_tag = outcome_of(reply)[0], tag
            if reply is not None and outcome == "ok":
                write.acknowledged_ms = true_time_ms(timeline)
                write.rev = None if fields["op"] == "touch" else cast("int | None", reply.get("rev"))
            elif outcome == "failed":
                writes.pop()
            else:
                next_tag = b"{%d}" % next(self._numbers)
            timeline.at(timeline.now + rng.uniform(0, 2 * _PAUSE_SECONDS), partial(self._write, next_tag))

        self._session.send(self._session.choose_member(), fields, on_reply)

    def _follow(self) -> SimulatedDriver:
        process = SimulatedDriver(self._world, self._rng)

        def back_up() -> Procedure[None]:
            sequence = 1 + max((each.position for each in self._manifests), default=0)
            options = BackupOptions(run_id=self._rng.randbytes(8), sequence=sequence, keyspaces=[_NAME])
            backup = Backup(options, lambda done, total: None)
            manifest = backup.manifest((yield from backup.run()), "sim", local_ms=0)
            self._pages[id(manifest)] = SavedPages(process, manifest.keyspaces[_NAME])
            self._manifests.append(manifest)

        follower = Follower(self._store, lambda: [*self._manifests], [_NAME], lambda warning: None)
        process.run(follower.follow(_INTERVAL_SECONDS, back_up), lambda error: None)
        if self._manifests and self._rng.random() < 0.3:
            process.run(back_up(), lambda error: None)
        return process

    def _follow_and_crash(self) -> None:
        timeline = self._world.timeline
        if timeline.now >= self._end:
            return
        process = self._follow()

        def crash() -> None:
            process.is_alive = False
            timeline.at(timeline.now + self._rng.choice((0.0, 0.0, 0.5, 0.5, 2.0, 10.0)), self._follow_and_crash)

        timeline.at(min(timeline.now + self._rng.uniform(2, 12), self._end), crash)

    def _restore_now_and_then(self) -> None:
        timeline = self._world.timeline
        if timeline.now + _RESTORE_SECONDS < self._end:
            self._start_restore(has_cluster=self._rng.random() < 0.7)
            timeline.at(timeline.now + _RESTORE_SECONDS, self._restore_now_and_then)

    def _start_restore(self, *, has_cluster: bool) -> None:
        """Restore a random time from the location as it is now. Some restores find an object missing or damaged."""
        rng, manifests, store = self._rng, [*self._manifests], _Store(self._rng, self._store.content)
        if not (bases := [each for each in manifests if each.keyspaces[_NAME].cut]):
            return
        periods = find_periods(store, manifests)
        times_ms = [write.sent_ms for writes in self._writes.values() for write in writes]
        listed_ms = [ms for ms in times_ms if any(each.from_ms <= ms <= each.to_ms for each in periods)]
        near_ms = rng.choice(listed_ms if listed_ms and rng.random() < 0.6 else times_ms or [0])
        until_ms = END if rng.random() < 0.15 else max(near_ms + rng.randrange(-5, 50), bases[0].ended_at_ms)
        base = [each for each in bases if each.ended_at_ms <= until_ms][-1]
        is_listed = any(each.from_ms <= until_ms <= each.to_ms for each in periods)
        if store.content and rng.random() < 0.3:
            place, is_listed = rng.choice([*store.content]), False
            store.content[place] = store.content[place][:-1]
            if rng.random() < 0.5:
                store.delete(*place)

        def restore() -> Procedure[None]:
            survey = (
                (yield from survey_members()) if has_cluster else Survey(self._world.topology.partitions, {}, {}, (), 1)
            )
            recovery = Recovery(store=store, base=base, manifests=manifests, survey=survey, selection=KeySelection())
            with closing(ChangeTable()) as table:
                try:
                    (target,) = select_targets(base, [_NAME], None)
                    target = yield from recovery.run(target, until_ms, table, lambda done, total: None)
                except (AmbiguousTime, UnreachableTime) as error:
                    self._refusals += [f"a listed time was refused: {error}"] if is_listed else []
                else:
                    pages = SelectedPages(self._pages[id(base)], KeySelection(), frozenset(), survey)
                    self._restored.append(_result(target, pages.read(target, parts_of(target)), until_ms))

        def finished(error: object) -> None:
            self._running -= 1

        self._running += 1
        self._operator.run(restore(), finished)


def _result(target: Target, page: Page, until_ms: float) -> Restored:
    cut, states = target.backup.cut, dict[bytes, dict[bytes, tuple[bytes, int]]]()
    assert cut is not None
    assert target.recovered is not None
    assert len({*page.keys}) == len(page.keys), "a restore would write a key twice"
    for key, value, expiry_ms, _ in page.rows():
        units = round((expiry_ms - WALL_EPOCH_MS) / _TTL_UNIT_MS) if expiry_ms else 0
        states.setdefault(key.partition(b"/")[0], {})[key] = value, units
    revisions = {group: cut.origin[1] + each.log_index for group, each in cut.positions.items()}
    return Restored(states, target.recovered.time_ms, until_ms, revisions)
