"""Range tombstones, which delete a range of keys in one operation."""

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


def ranges_deleted_by(
    range_tombstones: Sequence[RangeTombstone], metas: Sequence[TableMeta]
) -> list[tuple[int, bytes, bytes]]:
    """Return ``(table number, start, end)`` for each older table that one of ``range_tombstones`` overlaps."""
    return [
        (meta.number, tombstone.start, tombstone.end)
        for tombstone in range_tombstones
        for meta in metas
        if tombstone.lsn > meta.lsn and tombstone.start <= meta.last_key and meta.first_key < tombstone.end
    ]
