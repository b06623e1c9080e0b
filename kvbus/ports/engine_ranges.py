"""Short range reads on any storage engine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from kvbus.ports.engine import Engine, IteratingEngine

_SLICE_BYTES = 4 << 20


def iterate(engine: Engine, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ``(key, record)`` pairs with ``start <= key < end``. The next write invalidates the iterator.

    If the engine does not implement :class:`~kvbus.ports.engine.IteratingEngine`, a reverse read loads the whole range.
    """
    if start >= end:
        return iter(())
    if hasattr(engine, "iterate"):
        return cast("IteratingEngine", engine).iterate(start, end, reverse=reverse)
    return reversed([*engine.scan(start, end)]) if reverse else engine.scan(start, end)


def read_slice(engine: Engine, start: bytes, end: bytes, most_keys: int) -> tuple[list[tuple[bytes, bytes]], bool]:
    """Return the first pairs of a range, and whether the range has more. A slice of large records ends early.

    Raises:
        CorruptionError: The range is corrupt.
    """
    pairs: list[tuple[bytes, bytes]] = []
    size = 0
    for pair in iterate(engine, start, end):
        if len(pairs) == most_keys or size >= _SLICE_BYTES:
            return pairs, True
        pairs.append(pair)
        size += len(pair[0]) + len(pair[1])
    return pairs, False
