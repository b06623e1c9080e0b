"""The removal of corrupt tables whose unreadable blocks are no longer needed.

A mode repairs a replica by deleting its key ranges and writing them again. The table usually has other ranges too, so
it remains. A compaction does not read deleted ranges, and can therefore replace the table once they cover all corrupt
blocks. Only the compaction shows whether they do, because it may find further corrupt blocks.
"""

from collections.abc import Container

from kvbus_storage.lsm.compaction_picker import Compaction
from kvbus_storage.lsm.levels import Levels
from kvbus_storage.table.table import CorruptTable


class CorruptTableRewriter:
    """Tries to rewrite a corrupt table again whenever further ranges of it have been deleted."""

    def __init__(self) -> None:
        # The number of deleted ranges that each table had when a compaction last found it corrupt.
        self._failed_with: dict[int, int] = {}

    def record_failure(self, number: int, deleted_range_count: int) -> None:
        self._failed_with[number] = deleted_range_count

    def pick(self, levels: Levels, excluded: Container[int], max_bytes: float) -> Compaction | None:
        """Return a rewrite that fits into ``max_bytes``. ``excluded`` has the tables that other compactions skip."""
        for run in levels.runs:
            for table in run.tables:
                if (
                    (table.corrupt_offsets or table.number in excluded)
                    and len(table.deleted_ranges) > self._failed_with.get(table.number, 0)
                    and table.meta.size_bytes <= max_bytes
                    and not isinstance(table, CorruptTable)
                ):
                    return Compaction(runs=[[table]], output_level=run.level, run=run.number)
        return None
