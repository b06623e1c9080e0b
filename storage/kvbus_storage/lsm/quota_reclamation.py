"""Reclamation for keyspaces near their quotas, whose garbage would otherwise keep them from taking new data."""

from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import NamedTuple

from kvbus.core.keyspace import ALL_PARTITIONS, key_range
from kvbus_storage.lsm.compaction_picker import Compaction
from kvbus_storage.lsm.garbage_samples import GarbageSamples
from kvbus_storage.lsm.levels import Levels
from kvbus_storage.lsm.memtables import Memtables
from kvbus_storage.lsm.reclamation import Reclaimer, min_garbage_share

_NEAR_SHARE = 1 / 2
"""Reclamation begins at this share of a quota, and accepts less garbage as the keyspace approaches the quota."""
_FLUSH_SHARE = 1 / 8
"""Unflushed writes of this share of a quota are worth a flush, because they may hide as much garbage."""
_FLUSH_SECONDS = 5.0
"""Above the quota, any unflushed write is worth a flush at this interval, because a small delete can free much."""


class _Usage(NamedTuple):
    """The shares of its quota that a keyspace takes in all, and in the active memtable."""

    share: float
    unflushed_share: float
    space: int


class QuotaReclaimer:
    """Chooses the flushes and the rewrites that free the garbage of keyspaces with quotas.

    Attributes:
        partitions: The number of partitions whose keys count towards a keyspace's size.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self.partitions = clock, ALL_PARTITIONS
        self._quotas: Mapping[int, int] = {}
        self._reclaimers: dict[int, Reclaimer] = {}
        self._flushed_at = -inf

    def set_quotas(self, quotas: Mapping[int, int]) -> None:
        """Replace the quotas, which are given in bytes by keyspace number."""
        self._quotas = quotas
        self._reclaimers = {space: Reclaimer(GarbageSamples(key_range(space, self.partitions))) for space in quotas}

    def record_flush(self) -> None:
        """Examine the tables again, because the flushed entries may hide their records."""
        self._flushed_at = self._clock()
        for reclaimer in self._reclaimers.values():
            reclaimer.request_pass()

    def needs_flush(self, levels: Levels, memtables: Memtables) -> bool:
        """Return whether the memtable should be flushed now, because a rewrite sees only the garbage below tables."""
        is_due = self._clock() >= self._flushed_at + _FLUSH_SECONDS
        return not memtables.frozen and any(
            each.unflushed_share >= _FLUSH_SHARE or (each.share > 1 and each.unflushed_share and is_due)
            for each in self._usages(levels, memtables)
        )

    def pick(
        self, levels: Levels, memtables: Memtables, excluded: Collection[int], max_bytes: float, *, is_urgent: bool
    ) -> Compaction | None:
        """Return a rewrite, if one is found. With ``is_urgent``, only the keyspaces above their quotas count."""
        for share, _, space in sorted(self._usages(levels, memtables), reverse=True):
            if is_urgent and share < 1:
                break
            min_share = min_garbage_share((1 - share) / (1 - _NEAR_SHARE))
            if rewrite := self._reclaimers[space].pick(levels, excluded, max_bytes, min_share):
                return rewrite
        return None

    def _usages(self, levels: Levels, memtables: Memtables) -> list[_Usage]:
        """Return the usages of the keyspaces that are near their quotas or above them."""
        unflushed = memtables.active.keyspace_bytes(list(self._quotas), self.partitions)
        return [
            _Usage(share, size_bytes / quota_bytes, space)
            for (space, quota_bytes), size_bytes in zip(self._quotas.items(), unflushed, strict=True)
            if (share := (levels.keyspace_bytes(space, self.partitions) + size_bytes) / quota_bytes) >= _NEAR_SHARE
        ]
