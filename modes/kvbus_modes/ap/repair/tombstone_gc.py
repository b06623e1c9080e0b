"""Tombstone garbage collection, which removes deleted and expired records from all nodes together.

A tombstone keeps an old value from being resurrected, so it may be removed only when no old value remains anywhere.
Once a record has been deleted or expired for the grace period, all members confirm twice that they have exactly this
record or no record (see :mod:`two_rounds`). Each member then purges the record, unless the record has changed since.

The first owner of a partition starts the collection. A further owner takes over when the owners before it have proposed
nothing for a grace period each, because they may have lost the record. After a node has purged a record, another node
that purges slightly later may send the record back. The record is then collected again.

A collection scans whole partitions, so the more garbage has piled up, the less each record costs. The collection is
relaxed while it finds little garbage. Otherwise it is urgent, and it runs more tasks the further it falls behind.

Source: PEER_PROTOCOL.md, "Tombstone garbage collection".
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from math import inf

from kvbus.core.tick import Effects, Tick
from kvbus.errors import CorruptionError
from kvbus_modes.ap.merkle import fingerprint
from kvbus_modes.ap.repair.background import Work
from kvbus_modes.ap.repair.two_rounds import GARBAGE_COLLECTION_JOB, Fingerprints, Proposal, TwoRounds
from kvbus_modes.ap.replica.store import SLICE_BYTES
from kvbus_modes.ap.versions.expiry import dead_since

_PART_KEYS = 192
"""A COLLECT request is sent once it has this many keys, which is about 1 ms of work for each member."""
_RECORDS_PER_TOMBSTONE = 16
"""Collection is urgent if the last scan found at least one collectable record among this many."""
_URGENT_LAG_SECONDS = 300.0
"""The lag above which collection is urgent even if it finds little garbage."""
_NORMAL_LAG_JOBS, _MAX_TASKS = 10, 16
"""An urgent collection gains a task for each interval of the periodic job by which the lag exceeds the normal lag.

Concurrent tasks get more time slices, and their round trips overlap.
"""


class TombstoneCollector(TwoRounds):
    """Runs the collections that this node initiates, and responds to those of other members."""

    _TASK = GARBAGE_COLLECTION_JOB
    _FLAGS = 0

    # The time of the next scan for collectable records in partitions that have no other owner.
    _next_scan_at = -inf
    # The time of the first run of the periodic job, and that of the last run which found nothing to collect.
    _started_at = _caught_up_at = inf
    # How long the oldest collectable record has waited.
    _lag_seconds = 0.0
    # The key prefix of each partition that this node should collect, with the longest waiting first.
    _due: Sequence[bytes] = ()
    # The number of records that the last first round has read, and the number that it has proposed.
    _scanned = _proposed = 0

    def status(self) -> dict[str, int]:
        """Return the lag, and a named gauge for each member that is blocking the collection."""
        blocking = {f"collection_waits_for_{name}": 1 for name in self._context.topology.names(self._blocking_members)}
        return {"collection_lag_seconds": int(self._lag_seconds), **blocking}

    def start_due_tasks(self, tick: Tick, out: Effects) -> None:
        """Update the lag, and start the first or the second round, if one is due."""
        if GARBAGE_COLLECTION_JOB in tick.jobs:
            self._started_at = min(self._started_at, tick.now)
            overdue = dict(self._overdue(tick))
            self._due = sorted(overdue, key=overdue.__getitem__, reverse=True)
            self._caught_up_at = min(self._caught_up_at, tick.now) if overdue else tick.now
            # A record that was written with an old expiry time, or expired while this node was down, has not waited.
            self._lag_seconds = min(max(overdue.values(), default=0.0), tick.now - self._caught_up_at)
        super().start_due_tasks(tick, out)

    def _grace_cutoff_ms(self, wall_ms: int) -> float:
        """Return the latest time from which a full grace period has certainly passed."""
        return self._context.confirmed_ms(wall_ms) - self._context.tombstone_grace_seconds * 1000

    def _proposal(self, wall_ms: int) -> Proposal | None:
        return self._find(self._due, self._grace_cutoff_ms(wall_ms)) if self._due else None

    def _urgent_tasks(self) -> int:
        if self._proposed * _RECORDS_PER_TOMBSTONE < self._scanned and self._lag_seconds < _URGENT_LAG_SECONDS:
            return 0
        return min(1 + max(0, int(self._lag_seconds / self.interval_seconds) - _NORMAL_LAG_JOBS), _MAX_TASKS)

    def _matches(self, key: bytes, record: bytes, expected: int, wall_ms: int) -> bool:
        return fingerprint(key, record) == expected and dead_since(record) <= self._grace_cutoff_ms(wall_ms)

    def _apply(self, fingerprints: Fingerprints, out: Effects) -> None:
        matching = {
            key: record
            for key, record in zip(fingerprints, self._replica.current_records(list(fingerprints)), strict=True)
            if record is not None and fingerprint(key, record) == fingerprints[key]
        }
        self._replica.remove(matching)
        self._context.metrics.collected_keys_total += len(matching)
        out.commit = out.commit or bool(matching)

    def _idle_work(self, now: float) -> Work | None:
        if now < self._next_scan_at:
            return None
        self._next_scan_at = now + self._context.tombstone_grace_seconds
        return self._update_trees(
            [prefix for prefix in sorted(self._replica.changes.written) if self._is_sole_owner(prefix)]
        )

    def _overdue(self, tick: Tick) -> Iterator[tuple[bytes, float]]:
        """Yield the key prefix of each partition that this node should collect, and for how many seconds it has."""
        me, grace_seconds = self._context.me, self._context.tombstone_grace_seconds
        for prefix, earliest_ms in self._trees.earliest_expiry.items():
            seconds = (tick.wall_ms - earliest_ms) / 1000 - grace_seconds
            if seconds >= 0 and me in (owners := self._owners(prefix)):
                if earlier := owners[: owners.index(me)]:
                    proposed_at = max(self._last_request_at.get(owner, self._started_at) for owner in earlier)
                    # An active owner is silent during its pause, and while it waits for the periodic job.
                    idle_seconds = tick.now - proposed_at - 2 * self._pause_seconds
                    seconds = min(seconds, idle_seconds) - grace_seconds * len(earlier)
                if seconds >= 0:
                    yield prefix, seconds

    def _is_sole_owner(self, prefix: bytes) -> bool:
        return list(self._owners(prefix)) == [self._context.me]

    def _update_trees(self, prefixes: Sequence[bytes]) -> Generator[None, bytes, bytes]:
        """Update the trees of partitions that have no other owner. Anti-entropy does this for all other partitions."""
        for prefix in prefixes:
            yield from self._trees.tree(prefix)
        return b""

    def _find(self, prefixes: Sequence[bytes], latest_ms: float) -> Proposal:
        """Propose the records that were deleted or expired no later than ``latest_ms``."""
        self._scanned = self._proposed = 0
        part: Fingerprints = {}
        size = 0
        for prefix in prefixes:
            # A corrupt partition must not keep the others from being collected. Anti-entropy reports it.
            with suppress(CorruptionError):
                if self._is_sole_owner(prefix):
                    yield from ({} for _ in self._trees.tree(prefix))
                for pairs, is_time_up in self._trees.slices_with_expiry(prefix):
                    dead = [(key, record) for key, record in pairs if dead_since(record) <= latest_ms]
                    part |= {key: fingerprint(key, record) for key, record in dead}
                    size += sum(len(record) for _, record in dead)
                    self._scanned += len(pairs)
                    self._proposed += len(dead)
                    # A collection that skips pauses does not let a small part wait for another time slice.
                    is_hurried = len(part) * _RECORDS_PER_TOMBSTONE >= _PART_KEYS and self._skips_pauses()
                    if len(part) >= _PART_KEYS or size >= SLICE_BYTES or (is_time_up and is_hurried):
                        yield part
                        part, size = {}, 0
                    elif is_time_up:
                        yield {}
        yield part
