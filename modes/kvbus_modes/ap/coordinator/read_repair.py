"""Read repair, which sends the merged records to the replicas that returned stale records.

The reply to the client does not wait for the repair.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from kvbus.core.types import NodeIndex
from kvbus_modes.ap.frames import UNREADABLE
from kvbus_modes.ap.versions.siblings import merge

Records = Sequence[bytes | None]


def merge_optional(a: bytes | None, b: bytes | None) -> bytes | None:
    """Merge two replicas' records for a key. None stands for an absent record."""
    if a is None or b is None:
        return b if a is None else a
    return merge(a, b)


def stale_answers(
    keys: Sequence[bytes], answers: Mapping[NodeIndex, Records], merged: Records
) -> Iterator[tuple[NodeIndex, list[bytes], list[bytes]]]:
    """Yield each node that returned stale records, with the affected keys and their merged records.

    Equal responses share one list object, so no records are compared if all responses were equal.
    """
    for node, column in answers.items():
        if column is not merged:
            older = {
                key: record
                for key, record, answer in zip(keys, merged, column, strict=False)
                if record is not None and record != answer and answer != UNREADABLE
            }
            if older:
                yield node, list(older), list(older.values())
