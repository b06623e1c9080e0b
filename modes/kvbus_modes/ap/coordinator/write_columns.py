"""What the columns of puts and deletes say, beyond single operations."""

from __future__ import annotations

from math import ceil

from kvbus.core.request import RequestColumns


def blind_deletes(columns: RequestColumns) -> list[int]:
    """Return the indices of the deletes that say that they have seen nothing."""
    if None not in columns.values:
        return []
    operations = enumerate(zip(columns.values, columns.contexts, strict=True))
    return [index for index, (value, context) in operations if value is None and context == b""]


def take_off_deadline(columns: RequestColumns, seconds: float) -> None:
    """Leave the operations the time that ``seconds`` of waiting have left them."""
    left_ms = columns.options.deadline_ms - ceil(seconds * 1000)
    columns.options = columns.options._replace(deadline_ms=max(left_ms, 1))


def first_of_each(keys: list[bytes], contexts: list[bytes | None]) -> list[bytes | None]:
    """Return the contexts of each key's first operation, the empty one for others: these come after what it makes."""
    first = dict(zip(reversed(keys), range(len(keys) - 1, -1, -1), strict=True))
    return [context if first[key] == at else b"" for at, (key, context) in enumerate(zip(keys, contexts, strict=True))]
