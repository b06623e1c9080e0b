"""Range tombstones, which delete a range of keys in one operation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvbus_storage.table.writer import TableMeta


@dataclass(frozen=True, slots=True)
class RangeTombstone:
    """The deletion of the keys with ``start <= key < end``.

    ``lsn`` is the deletion's log sequence number. The deletion hides those keys in all tables with a lower number.
    """

    lsn: int
    start: bytes
    end: bytes


def hidden_by(drops: Sequence[RangeTombstone], metas: Sequence[TableMeta]) -> list[tuple[int, bytes, bytes]]:
    """Return ``(table number, start, end)`` for each older table that a range tombstone in ``drops`` overlaps."""
    return [
        (meta.number, drop.start, drop.end)
        for drop in drops
        for meta in metas
        if drop.lsn > meta.lsn and drop.start <= meta.last_key and meta.first_key < drop.end
    ]
