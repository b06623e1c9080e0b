"""Snapshots of the memory engine. They share its memtable, so taking one copies nothing."""

from collections.abc import Iterator, Sequence
from itertools import islice

from kvbus.core.types import Lsn
from kvbus_storage.memtable import Memtable
from kvbus_storage.merge import merge
from kvbus_storage.tombstone import TOMBSTONE

_CHUNKS_PER_SEEK = 4


class MemorySnapshot:
    """A :class:`~kvbus.ports.engine.Snapshot` that overlays the old records of changed keys on a live memtable."""

    def __init__(self, lsn: Lsn, memtable: Memtable) -> None:
        self.lsn = lsn
        self._memtable = memtable
        memtable.before_change.append(self._preserve)
        # The records that changed keys had when the snapshot was taken. TOMBSTONE marks a key that did not exist.
        self._old = Memtable()

    def _preserve(self, keys: Sequence[bytes]) -> None:
        """Keep the current records of ``keys``, which are about to change."""
        for key, record in zip(keys, self._memtable.multi_get(keys), strict=True):
            self._old.add(key, TOMBSTONE if record is None else record)
        self._old.index_new_keys()

    def get(self, key: bytes) -> bytes | None:
        record = self._old.get(key)
        if record is None:
            return self._memtable.get(key)
        return None if record is TOMBSTONE else record

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        old, memtable = self._old, self._memtable
        while True:
            # Seek again for each chunk, because the memtables may change while the caller consumes one.
            runs = [each.chunks(start, end, reverse=False) for each in (old, memtable)]
            chunks = list(islice(merge(runs), _CHUNKS_PER_SEEK))
            if not chunks:
                return
            for keys, records in chunks:
                yield from (pair for pair in zip(keys, records, strict=True) if pair[1] is not TOMBSTONE)
            start = chunks[-1][0][-1] + b"\0"

    def close(self) -> None:
        if self._preserve in self._memtable.before_change:
            self._memtable.before_change.remove(self._preserve)
        self._memtable = self._old = Memtable()
