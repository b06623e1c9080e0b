"""Tombstone garbage collection, which removes deleted and expired records from all nodes together.

A tombstone keeps an old value from being resurrected, so it may be removed only when no old value remains anywhere.
Once a record has been deleted or expired for the grace period, all members confirm twice that they have exactly this
record or no record (see :mod:`two_rounds`). Each member then purges the record, unless the record has changed since.

The first owner of a partition starts the collection. A further owner takes over when the owners before it have proposed
nothing for a grace period each, because they may have lost the record. After a node has purged a record, another node
that purges slightly later may send the record back. The record is then collected again.

The time index finds the dead records, so the cost of a collection follows their number. The collector reports its
backlog to the pacer, which gives it more time the more garbage it finds and the further it falls behind.

Source: PEER_PROTOCOL.md, "Tombstone garbage collection".
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf

from kvbus.core.keyspace import Keyspace
from kvbus.core.pacing import WorkKind
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import BatchId
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Pairs
from kvbus.ports.mode import ModeContext
from kvbus.store.engine_ranges import SLICE_BYTES
from kvbus_modes.ap.merkle import fingerprint
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.background import BackgroundTasks, Work
from kvbus_modes.ap.repair.two_rounds import GARBAGE_COLLECTION_JOB, Fingerprints, Proposal, TwoRounds
from kvbus_modes.ap.replica.ownership import Ownership
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.expiry import dead_since, death_times, write_times

_PART_KEYS = 192
"""A COLLECT request is sent once it has this many keys, which is about 1 ms of work for each member."""
_PARTITIONS_PER_SLICE = 8
"""A time slice ends after this many partitions, even if each of them needed only one short read."""
_NORMAL_LAG_JOBS = 10
"""The lag of a collection that keeps up, in intervals of the periodic job."""
_OVERDUE_LAG_SECONDS = 900.0
"""The lag of a collection that is far behind.

It is long, because the backlog of a short spike costs only disk space, and removing it quickly delays the clients.
"""
_TOLERATED_SECONDS, _PERSISTENT_SECONDS = 120.0, 420.0
"""How long the lag may be above normal before the collection's share starts to rise, and before it stops rising.

A backlog makes all reads and compactions slower. A share that depended only on the lag could therefore settle at a
level that keeps up with new garbage, but never removes the backlog.
"""
_PERSISTENT_LATENESS = 0.45
"""This reserves about 30 % of the time, which a node at 70 % of its capacity can spare without refusing requests."""


class TombstoneCollector(TwoRounds):
    """Runs the collections that this node initiates, and responds to those of other members."""

    _KIND = WorkKind.COLLECTION
    _KEYS_PER_SLICE = _PART_KEYS
    _FLAGS = 0

    def __init__(
        self,
        context: ModeContext,
        replica: Replica,
        background_tasks: BackgroundTasks,
        anti_entropy: AntiEntropy,
        ownership: Ownership,
        new_batch_id: Callable[[], BatchId],
        *,
        keyspaces: Mapping[str, Keyspace],
    ) -> None:
        super().__init__(context, replica, background_tasks, anti_entropy, ownership, new_batch_id)
        self._keyspaces = keyspaces
        # The time of the first run of the periodic job, and the last time at which there was nothing to collect.
        self._started_at = self._caught_up_at = inf
        # How long the oldest collectable record may have waited, and the same without the partitions that await their
        # first search, which may hold no garbage.
        self._lag_seconds = self._known_lag_seconds = 0.0
        # The last time at which the lag was normal or the collection was blocked, and the time that has passed since.
        self._on_schedule_at, self._behind_seconds = inf, 0.0
        # The key prefix of each partition that this node should collect, with the longest waiting first.
        self._due: list[bytes] = []
        # The partitions that were searched to the end since the last purge. For any other partition, the index may
        # report the time of a record that is gone.
        self._searched: set[bytes] = set()
        # For each partition, the time since which the oldest record of its last search was collectable. This bounds
        # the lag, because the index reports a purged record again when a compaction has copied it to a new table.
        self._waiting_since: dict[bytes, float] = {}
        # The number of records that the last first round has proposed.
        self._proposed = 0

    def status(self) -> dict[str, int]:
        """Return the lag, and a named gauge for each member that is blocking the collection."""
        blocking = {f"collection_waits_for_{name}": 1 for name in self._context.topology.names(self._blocking_members)}
        lag_seconds = self._lag_seconds if self._proposed else min(self._lag_seconds, self._known_lag_seconds)
        return {"collection_lag_seconds": int(lag_seconds), **blocking}

    def start_due_tasks(self, tick: Tick, out: Effects) -> None:
        """Update the lag, and start the first or the second round, if one is due."""
        if GARBAGE_COLLECTION_JOB in tick.jobs:
            self._started_at = min(self._started_at, tick.now)
            overdue = dict(self._overdue(tick))
            self._due = sorted(overdue, key=overdue.__getitem__, reverse=True)
            self._caught_up_at = min(self._caught_up_at, tick.now) if overdue else tick.now
            # The index knows only when a record died, but one that was written with an old expiry time has not waited.
            self._lag_seconds = min(max(overdue.values(), default=0.0), tick.now - self._caught_up_at)
            earliest_death_ms = self._replica.time_index.earliest_death_ms
            self._known_lag_seconds = max((overdue[each] for each in overdue if earliest_death_ms(each)), default=0.0)
            is_behind = self._lag_seconds > _NORMAL_LAG_JOBS * self.interval_seconds and not self._unavailable()
            self._on_schedule_at = min(self._on_schedule_at, tick.now) if is_behind else tick.now
            self._behind_seconds = tick.now - self._on_schedule_at
            self._report_backlog()
        super().start_due_tasks(tick, out)

    def _grace_cutoff_ms(self, wall_ms: int) -> float:
        """Return the latest time from which a full grace period has certainly passed."""
        return self._context.confirmed_ms(wall_ms) - self._context.tombstone_grace_seconds * 1000

    def _proposal(self, tick: Tick) -> Proposal | None:
        return self._find(self._due, tick.now, tick.wall_ms) if self._due else None

    def _report_backlog(self) -> None:
        normal_seconds = _NORMAL_LAG_JOBS * self.interval_seconds
        persistence = (self._behind_seconds - _TOLERATED_SECONDS) / (_PERSISTENT_SECONDS - _TOLERATED_SECONDS)
        lateness = max(
            (self._lag_seconds - normal_seconds) / (_OVERDUE_LAG_SECONDS - normal_seconds),
            min(persistence, 1.0) * _PERSISTENT_LATENESS,
        )
        if self._unavailable():
            # More time does not help a collection that is blocked.
            self._context.pacer.set_backlog(self._KIND, amount=0.0, lateness=0.0)
        else:
            self._context.pacer.set_backlog(self._KIND, amount=self._proposed / _PART_KEYS, lateness=lateness)

    def _matches(self, key: bytes, record: bytes, expected: int, wall_ms: int) -> bool:
        return fingerprint(key, record) == expected and dead_since(record) <= self._grace_cutoff_ms(wall_ms)

    def _apply(self, fingerprints: Fingerprints, out: Effects) -> None:
        matching = {
            key: record
            for key, record in zip(fingerprints, self._replica.current_records(list(fingerprints)), strict=True)
            if record is not None and fingerprint(key, record) == fingerprints[key]
        }
        self._replica.remove(matching)
        self._searched.clear()
        self._context.metrics.collected_keys_total += len(matching)
        out.commit = out.commit or bool(matching)

    def _idle_work(self, tick: Tick) -> Work | None:
        prefixes = [prefix for prefix in self._due if prefix not in self._searched]
        return self._measure_lag(self._find(prefixes, tick.now, tick.wall_ms)) if prefixes else None

    def _measure_lag(self, search: Proposal) -> Work:
        """Run a search without proposing its records, so that the lag is correct while the collection is blocked."""
        for _ in search:
            if not self._unavailable():
                break
            yield None
        return b""

    def _overdue(self, tick: Tick) -> Iterator[tuple[bytes, float]]:
        """Yield the key prefix of each partition that this node should collect, and for how many seconds it has."""
        me, grace_seconds = self._context.me, self._context.tombstone_grace_seconds
        for partition, owners in enumerate(self._context.topology.owners):
            if me not in owners:
                continue
            earlier, idle_seconds = owners[: owners.index(me)], inf
            if earlier:
                proposed_at = max(self._last_request_at.get(owner, self._started_at) for owner in earlier)
                # An active owner is silent during its pause, and while it waits for the periodic job.
                idle_seconds = tick.now - proposed_at - 2 * self._pause_seconds
            for keyspace in self._keyspaces.values():
                prefix = keyspace.engine_head(partition)
                dead_seconds = (tick.wall_ms - self._replica.time_index.earliest_death_ms(prefix)) / 1000
                if (seconds := min(dead_seconds - grace_seconds, idle_seconds) - grace_seconds * len(earlier)) >= 0:
                    yield prefix, min(seconds, tick.now - self._waiting_since.get(prefix, -inf))

    def _find(self, prefixes: Sequence[bytes], now: float, wall_ms: int) -> Proposal:
        """Propose the records whose grace period had passed at ``wall_ms``, which is the monotonic time ``now``."""
        self._proposed = 0
        part: Fingerprints = {}
        size = 0
        for pairs, is_time_up in self._read_dead(prefixes, now, wall_ms):
            part |= {key: fingerprint(key, record) for key, record in pairs}
            size += sum(len(record) for _, record in pairs)
            self._proposed += len(pairs)
            if len(part) >= _PART_KEYS or size >= SLICE_BYTES:
                self._report_backlog()
                yield part
                part, size = {}, 0
            elif is_time_up:
                yield {}
        yield part

    def _read_dead(self, prefixes: Sequence[bytes], now: float, wall_ms: int) -> Iterator[tuple[Pairs, bool]]:
        """Yield the collectable records in slices, each with whether the caller should end its time slice."""
        index, latest_ms = self._replica.time_index, self._grace_cutoff_ms(wall_ms)
        grace_seconds = self._context.tombstone_grace_seconds
        for count, prefix in enumerate(prefixes, 1):
            is_first_search = index.earliest_death_ms(prefix) == 0
            start: bytes | None = prefix
            oldest_ms = latest_ms
            # A corrupt partition must not keep the others from being collected. Anti-entropy reports it.
            with suppress(CorruptionError):
                while start is not None:
                    pairs, start = index.read_dead(start, latest_ms)
                    if records := [record for _, record in pairs]:
                        oldest_ms = min(oldest_ms, *death_times(records))
                        if is_first_search:
                            self._restore_lag(records, now, wall_ms)
                    yield pairs, start is not None or not count % _PARTITIONS_PER_SLICE
                self._waiting_since[prefix] = now - (wall_ms - oldest_ms) / 1000 + grace_seconds
            self._searched.add(prefix)

    def _restore_lag(self, records: Sequence[bytes], now: float, wall_ms: int) -> None:
        """Count the time that collectable ``records`` had waited before this node started."""
        grace_ms = self._context.tombstone_grace_seconds * 1000
        times = zip(death_times(records), write_times(records), strict=True)
        waited_seconds = (wall_ms - min(max(died_ms + grace_ms, written_ms) for died_ms, written_ms in times)) / 1000
        self._caught_up_at = min(self._caught_up_at, now - waited_seconds)
        self._lag_seconds = max(self._lag_seconds, waited_seconds)
