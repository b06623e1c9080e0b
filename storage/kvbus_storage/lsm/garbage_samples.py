"""Estimates of the garbage in a table, from a sample of its keys.

The estimates are made in the event loop, and the sampled blocks can be all of a table with large records. Tables never
change, so each sample is read once and kept, and so is each lookup of its keys in a newer table. A later estimate reads
only the blocks of new tables whose filters match a sampled key.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from kvbus_storage.lsm.levels import Levels, Run
from kvbus_storage.table.bloom import hash_key
from kvbus_storage.table.table import Table

KEYS_PER_BLOCK = 4
_SAMPLED_BLOCKS = 16
_PROBE_BYTES = 64
"""The probe of a filter counts as a read of this size."""

_Lookups = dict[tuple[int, bytes], bool]
"""Whether a table has a key that its filter matches, by table number and key."""


@dataclass(slots=True)
class _Sample:
    """The sampled keys, each with the share of the table that it stands for."""

    shares: dict[bytes, float]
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

    def garbage_share(self, table: Table, newer: tuple[Run, ...]) -> float:
        """Estimate the share of a table's bytes that are deleted, or hidden by the ``newer`` runs.

        Raises:
            CorruptionError: A block is corrupt.
        """
        if (sample := self._samples.get(table.number)) is None:
            sample = self._samples[table.number] = _Sample(self._read_shares(table))
        earlier, sample.lookups = sample.lookups, {}
        self.read_bytes += _PROBE_BYTES * len(sample.shares) * len(newer)
        return sum(
            share
            for key, share in sample.shares.items()
            if table.is_deleted(key) or self._is_hidden(key, newer, earlier, sample.lookups)
        )

    def _read_shares(self, table: Table) -> dict[bytes, float]:
        shares: dict[bytes, float] = {}
        for block, weight in Counter(table.evenly_spaced_blocks(_SAMPLED_BLOCKS, self._key_range)).items():
            sizes = list(self._read_sizes(table, block).items())
            # The sample runs backwards, because a large record ends its block.
            chosen = sizes[:: -max(len(sizes) // KEYS_PER_BLOCK, 1)]
            total = _SAMPLED_BLOCKS * max(sum(size for _, size in chosen), 1)
            shares |= {key: weight * size / total for key, size in chosen}
        return shares

    def _is_hidden(self, key: bytes, runs: tuple[Run, ...], earlier: _Lookups, current: _Lookups) -> bool:
        """Return whether a run has an entry for ``key``. Record the lookups in ``current``."""
        hashed = hash_key(key)
        for run in runs:
            if (table := run.table_of(key)) is not None and hashed in table.bloom and not table.is_deleted(key):
                if (has_key := earlier.get((table.number, key))) is None:
                    has_key = key in self._read_sizes(table, table.block_of(key))
                current[table.number, key] = has_key
                if has_key:
                    return True
        return False

    def _read_sizes(self, table: Table, block: int) -> dict[bytes, int]:
        """Return the size of each entry of a block. Unlike a read, this leaves the cache and its counters alone."""
        sizes = {key: len(key) + len(record) for key, record in zip(*table.entries(block), strict=True)}
        self.read_bytes += sum(sizes.values())
        return sizes
