"""Estimates of the garbage in a table, from a sample of its keys.

The estimates are made in the event loop, and the sampled blocks can be all of a table with large records. Tables never
change, so each sample is read once and kept, and so is each lookup of its keys in a newer table. A later estimate reads
only the blocks of new tables whose filters match a sampled key.
"""

from collections import Counter
from dataclasses import dataclass, field

from kvbus_storage.lsm.levels import Levels, Run
from kvbus_storage.lsm.older_keys import OlderKeys
from kvbus_storage.table.bloom import hash_key
from kvbus_storage.table.table import Table
from kvbus_storage.tombstone import TOMBSTONE

KEYS_PER_BLOCK = 4
_SAMPLED_BLOCKS = 16
_PROBE_BYTES = 64
"""The probe of a filter counts as a read of this size."""

_Lookups = dict[tuple[int, bytes], bool]
"""Whether a table has a key that its filter matches, by table number and key."""


@dataclass(slots=True)
class _Sample:
    """The sampled keys, each with the share of the table that it stands for, and the tombstones among them."""

    shares: dict[bytes, float] = field(default_factory=dict[bytes, float])
    tombstones: set[bytes] = field(default_factory=set[bytes])
    lookups: _Lookups = field(default_factory=_Lookups)


class GarbageSamples:
    """The samples of an engine's tables. With a half-open ``key_range``, they cover only that range.

    Attributes:
        read_bytes: The cost of all estimates so far.
    """

    def __init__(self, key_range: tuple[bytes, bytes] | None = None) -> None:
        self._key_range = key_range
        self._samples: dict[int, _Sample] = {}
        self.read_bytes = 0

    def size_bytes(self, table: Table) -> int:
        """Return the size of the part of ``table`` that its sample covers."""
        return table.meta.size_bytes if self._key_range is None else table.approximate_bytes(*self._key_range)

    def forget_removed(self, levels: Levels) -> None:
        """Drop the samples of the tables that ``levels`` no longer has."""
        self._samples = {each.number: sample for each in levels.tables() if (sample := self._samples.get(each.number))}

    def older_keys(self, table: Table, older: tuple[Run, ...]) -> OlderKeys | None:
        """Return the keys that the tombstones of ``table`` may hide, if it has any and the samples have a key range."""
        if self._key_range is None or not table.meta.tombstones:
            return None
        start, end = self._key_range
        return OlderKeys.of(older, (max(start, table.first_key), min(end, table.last_key + b"\0")))

    def garbage_share(self, table: Table, newer: tuple[Run, ...], older: OlderKeys | None = None) -> float:
        """Estimate the share of a table's bytes that are deleted or hidden by ``newer`` runs, or hide no ``older`` key.

        Raises:
            CorruptionError: A block is corrupt.
        """
        if (sample := self._samples.get(table.number)) is None:
            sample = self._samples[table.number] = self._read_sample(table)
        earlier, sample.lookups = sample.lookups, {}
        self.read_bytes += _PROBE_BYTES * len(sample.shares) * len(newer)
        return sum(
            share
            for key, share in sample.shares.items()
            if table.is_deleted(key)
            or (older is not None and key in sample.tombstones and older.lacks(key))
            or self._is_hidden(key, newer, earlier, sample.lookups)
        )

    def _read_sample(self, table: Table) -> _Sample:
        sample = _Sample()
        for block, weight in Counter(table.evenly_spaced_blocks(_SAMPLED_BLOCKS, self._key_range)).items():
            entries = list(self._read_block(table, block).items())
            # The sample runs backwards, because a large record ends its block.
            chosen = entries[:: -max(len(entries) // KEYS_PER_BLOCK, 1)]
            total = _SAMPLED_BLOCKS * max(sum(len(key) + len(record) for key, record in chosen), 1)
            sample.shares |= {key: weight * (len(key) + len(record)) / total for key, record in chosen}
            sample.tombstones |= {key for key, record in chosen if record is TOMBSTONE}
        return sample

    def _is_hidden(self, key: bytes, runs: tuple[Run, ...], earlier: _Lookups, current: _Lookups) -> bool:
        """Return whether a run has an entry for ``key``. Record the lookups in ``current``."""
        hashed = hash_key(key)
        for run in runs:
            if (table := run.table_of(key)) is not None and hashed in table.bloom and not table.is_deleted(key):
                if (has_key := earlier.get((table.number, key))) is None:
                    has_key = key in self._read_block(table, table.block_of(key))
                current[table.number, key] = has_key
                if has_key:
                    return True
        return False

    def _read_block(self, table: Table, block: int) -> dict[bytes, bytes]:
        """Return the entries of a block. Unlike a read, this leaves the cache and its counters alone."""
        keys, records = table.entries(block)
        self.read_bytes += sum(map(len, keys)) + sum(map(len, records))
        return dict(zip(keys, records, strict=True))
