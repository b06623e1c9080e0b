"""Helpers that operate on whole columns of puts and deletes."""

from __future__ import annotations

from math import ceil

from kvbus.core.request import RequestColumns


def blind_deletes(columns: RequestColumns) -> list[int]:
    """Return the indices of the deletes whose causal context is empty."""
    if None not in columns.values:
        return []
    operations = enumerate(zip(columns.values, columns.contexts, strict=True))
    return [index for index, (value, context) in operations if value is None and context == b""]


def reduce_deadline(columns: RequestColumns, seconds: float) -> None:
    """Subtract ``seconds`` of waiting from the operations' deadline, leaving at least 1 ms."""
    left_ms = columns.options.deadline_ms - ceil(seconds * 1000)
    columns.options = columns.options._replace(deadline_ms=max(left_ms, 1))


def first_context_per_key(keys: list[bytes], contexts: list[bytes | None]) -> list[bytes | None]:
    """Return the contexts, with the empty context for every operation on a key after the first.

    This keeps later operations off the fast path, because they must build on the record that the first one creates.
    """
    first = dict(zip(reversed(keys), range(len(keys) - 1, -1, -1), strict=True))
    return [context if first[key] == at else b"" for at, (key, context) in enumerate(zip(keys, contexts, strict=True))]
