"""This node's own copy: merge what arrives, read, and answer nobody before the disk has it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import TypeAlias

from kvbus.core.change_log import ChangeLog
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, after_partition
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects
from kvbus.core.types import Lsn
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Engine
from kvbus_modes.ap.batch import FILLING
from kvbus_modes.ap.frames import DAMAGED, NO_DIGEST, judged_digest, write_payload
from kvbus_modes.ap.replica.tree_changes import Changes
from kvbus_modes.ap.versions.incoming import accept, check_all
from kvbus_modes.ap.versions.overwrites import MANY, takes_place
from kvbus_modes.ap.versions.removals import note_removed, note_stored
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS, EpochLease, merge

_MOST_TOLD = 1000
_MANY_SORTED = 64
"""From so many keys on one look at their range is cheaper than to look for each."""

Kept: TypeAlias = dict[bytes, bytes]
"""Records by engine key."""


class Replica:
    """The AP mode's view of the engine, and what waits for its log."""

    def __init__(
        self,
        engine: Engine,
        metrics: Metrics,
        lease: EpochLease,
        *,
        is_filling: bool = False,
        told: ChangeLog | None = None,
    ) -> None:
        self._engine = engine
        # For clients that watch keys.
        self._told = told or ChangeLog()
        self._lease = lease
        self._metrics = metrics
        # What was said of damage already, up to a bound.
        self._told_damage: dict[str, None] = {}
        self._last_timestamp = 0
        self.changes = Changes()
        # The nodes (bits) with which it has not been compared since the link to them came back.
        self.unequal = 0
        # Whether it lacks what it had: what is not here may be elsewhere, so it answers no reads.
        self.is_filling = is_filling
        self.multi_get = engine.multi_get
        self.scan = engine.scan
        waiters = CommitWaiters(engine)
        self.take = waiters.take
        self.unsynced = waiters.unsynced
        self.when_durable = waiters.when_durable
        self.when_synced = waiters.when_synced

    def timestamp(self, wall_ms: int) -> int:
        """Return the next hybrid logical clock stamp: wall ms in the upper 48 bits, a counter in the lower 16."""
        self._last_timestamp = max(self._last_timestamp + 1, wall_ms << LOGICAL_BITS)
        return self._last_timestamp

    def store(
        self,
        keys: list[bytes],
        records: list[bytes],
        payload: bytes,
        previous: list[bytes | None] | None,
        out: Effects,
    ) -> Lsn:
        """Store final records; ``payload`` is their encoding, which goes to the log as it is.

        ``previous`` is what ``multi_get(keys)`` gives now, if the caller knows it.

        Raises:
            ReadOnly: the disk is full; nothing was stored.
        """
        out.commit = True
        self.changes.note(keys, self.present(keys) if previous is None else previous)
        lsn = self._engine.apply(keys, records, payload, previous)
        if self._told.is_on:
            self._told.add(keys)
        return lsn

    def slice(self, start: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return up to ``count`` keys and records of a partition, from the engine key ``start`` on.

        Right behind the slice before it goes on with that one's scan: to begin one costs more than a slice.

        Raises:
            CorruptionError: a part of the copy is damaged.
        """
        head = start[:ENGINE_HEAD_BYTES]
        cursor = self.changes.cursors.pop(head, None)
        found = cursor[1] if cursor is not None and cursor[0] == start else self.scan(start, head + AFTER_ALL)
        pairs = list(islice(found, count))
        if len(pairs) == count:
            self.changes.cursors[head] = pairs[-1][0] + b"\0", found
        return pairs

    def read_path(self, key: bytes) -> dict[str, object]:
        """Return what a read of ``key`` looks into: see :class:`~kvbus.ports.engine.ReadPath`.

        Raises:
            CorruptionError: it meets damage.
        """
        return dict(self._engine.explain(key))

    def met_damage(self, error: CorruptionError, out: Effects) -> str:
        """Count a read that met damage, and say so once for each place; return what is said."""
        self._metrics.damaged_reads_total += 1
        reason = str(error)
        if reason not in self._told_damage and len(self._told_damage) < _MOST_TOLD:
            self._told_damage[reason] = None
            out.trace("damaged", reason=reason)
        return reason

    def read(self, keys: list[bytes], out: Effects) -> tuple[list[bytes | None], str]:
        """Return the records at ``keys``, ``DAMAGED`` for a damaged one, and what is to be said of these, if any."""
        if self.is_filling:
            return [DAMAGED] * len(keys), FILLING
        try:
            return self._engine.multi_get(keys), ""
        except CorruptionError as error:
            damage = self.met_damage(error, out)
        records, damaged = self.read_each(keys)
        for index in damaged:
            records[index] = DAMAGED
        return records, damage if damaged else ""

    def read_each(self, keys: Sequence[bytes]) -> tuple[list[bytes | None], list[int]]:
        """Return the records at ``keys``, None for a damaged one, and the indices of the damaged ones."""
        records: list[bytes | None] = []
        damaged: list[int] = []
        for index, key in enumerate(keys):
            try:
                records.append(self._engine.get(key))
            except CorruptionError:
                records.append(None)
                damaged.append(index)
                # What its tree counts there is not known any more.
                self.changes.forget(key[:ENGINE_HEAD_BYTES])
        return records, damaged

    def present(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the records at ``keys`` to be replaced; a damaged one, of which no other replica knows, is absent.

        A version that is made over it gets an epoch of its own, as over any absent record, so no dot is given twice.
        """
        try:
            return self._engine.multi_get(keys)
        except CorruptionError:
            return self.read_each(keys)[0]

    def merge_in(
        self, keys: list[bytes], records: list[bytes], payload: bytes, digest: bytes, out: Effects
    ) -> tuple[Lsn, Kept]:
        """Merge records that another node sent; what is new or supersedes is logged as the bytes that came.

        ``digest`` is the sender's :func:`~kvbus_modes.ap.frames.judged_digest`. The second result are the records of
        which this copy keeps more than was sent.

        Raises:
            ReadOnly: the disk is full; nothing was stored.
            ValueError: a record is not canonical; nothing was stored.
            CorruptionError: a copy is damaged; nothing was stored.
        """
        present: list[bytes | None] = [None] * len(keys)
        if not self._is_free(keys):
            present = self._engine.multi_get(keys)
        return self._merge(keys, records, payload, digest, present, out)

    def _is_free(self, keys: list[bytes]) -> bool:
        """Say whether nothing is stored from the first to the last of many sorted keys: a node that fills gets such."""
        if len(keys) < _MANY_SORTED or keys[0][:ENGINE_HEAD_BYTES] != keys[-1][:ENGINE_HEAD_BYTES]:
            return False
        return next(self.scan(min(keys), max(keys) + b"\0"), None) is None

    def merge_in_rest(
        self, keys: list[bytes], records: list[bytes], out: Effects
    ) -> tuple[Lsn | None, Kept, list[int]]:
        """Do the same but for those whose copy here is damaged; return their indices, too, and None if all are.

        Raises:
            ReadOnly, ValueError: as :meth:`merge_in`.
        """
        present, damaged = self.read_each(keys)
        intact = sorted(set(range(len(keys))).difference(damaged))
        if not intact:
            return None, {}, damaged
        keys, records = [keys[index] for index in intact], [records[index] for index in intact]
        payload = write_payload(keys, records)
        return *self._merge(keys, records, payload, NO_DIGEST, [present[index] for index in intact], out), damaged

    def _merge(
        self,
        keys: list[bytes],
        records: list[bytes],
        payload: bytes,
        digest: bytes,
        present: list[bytes | None],
        out: Effects,
    ) -> tuple[Lsn, Kept]:
        if len(records) < MANY and all(map(takes_place, records, present)):
            note_stored(self._lease, records, present)
            return self.store(keys, records, payload, present, out), {}
        if not any(present) or digest == judged_digest(payload, present):
            check_all(records)
            note_stored(self._lease, records, present)
            return self.store(keys, records, payload, present, out), {}
        merged = list(map(accept, records, present))
        kept: Kept = {}
        if merged != records:
            payload = write_payload(keys, merged)
            kept = {key: now for key, now, came in zip(keys, merged, records, strict=True) if now != came}
        note_stored(self._lease, merged, present)
        return self.store(keys, merged, payload, present, out), kept

    def repair(self, keys: list[bytes], records: list[bytes], out: Effects) -> None:
        """Store what all other replicas know of ``keys``, which were damaged here.

        Raises:
            ReadOnly: the disk is full; nothing was stored.
            ValueError: siblings cannot be merged into one record; nothing was stored.
        """
        if keys:
            present = self.present(keys)
            merged = [
                record if own is None else merge(record, own) for record, own in zip(records, present, strict=True)
            ]
            self.store(keys, merged, write_payload(keys, merged), None, out)

    def forget(self, keys: list[bytes], records: list[bytes]) -> int:
        """Remove the ``records`` as if they had never been, but for those that were replaced; return how many it was.

        The caller asks for the commit.

        Raises:
            ReadOnly: the disk is full; nothing was removed.
        """
        found = zip(keys, records, self.present(keys), strict=True)
        removed = {key: record for key, record, present in found if present == record}
        self.remove(removed)
        return len(removed)

    def remove(self, present: dict[bytes, bytes]) -> None:
        """Do the same with what was read in this step.

        Raises:
            ReadOnly: as :meth:`forget`.
        """
        if present:
            # The engine goes first: if it refuses, the Merkle trees must still count the records.
            self._engine.purge(list(present))
            self.changes.remove(present)
            note_removed(self._lease, present.values())

    def drop(self, head: bytes) -> bool:
        """Remove a partition without reading it, and return whether that was possible now.

        Raises:
            ReadOnly: the disk is full; nothing was removed.
        """
        # drop_range commits. If that fails, the writers of other queued batches would not learn of it.
        if self._engine.applied_lsn > self._engine.durable_lsn:
            return False
        self._engine.drop_range(head, after_partition(head))
        self.changes.forget_all()
        # The dropped records may have held dots of this lease, which must not be issued again.
        self._lease.end()
        return True
