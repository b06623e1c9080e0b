"""Short range reads on any storage engine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from kvbus.ports.engine import Engine, IteratingEngine, Pairs

SLICE_BYTES = 1 << 20
"""The size at which background work ends a batch of records, even if the batch has room for more keys."""


def iterate(engine: Engine, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ``(key, record)`` pairs with ``start <= key < end``. The next write invalidates the iterator.

    If the engine does not implement :class:`~kvbus.ports.engine.IteratingEngine`, a reverse read loads the whole range.
    """
    if start >= end:
        return iter(())
    if hasattr(engine, "iterate"):
        return cast("IteratingEngine", engine).iterate(start, end, reverse=reverse)
    return reversed([*engine.scan(start, end)]) if reverse else engine.scan(start, end)


def take_slice(pairs: Iterator[tuple[bytes, bytes]], count: int, max_bytes: int = SLICE_BYTES) -> tuple[Pairs, bool]:
    """Consume the first ``pairs``, and return them and whether they have reached ``count`` or ``max_bytes``.

    If they have not, ``pairs`` is exhausted.
    """
    taken: Pairs = []
    size_bytes = 0
    for pair in pairs:
        taken.append(pair)
        size_bytes += len(pair[0]) + len(pair[1])
        if len(taken) == count or size_bytes >= max_bytes:
            return taken, True
    return taken, False


def read_slice(engine: Engine, start: bytes, end: bytes, most_keys: int) -> tuple[Pairs, bool]:
    """Return the first pairs of a range, and whether the range has more. A slice of large records ends early.

    Raises:
        CorruptionError: The range is corrupt.
    """
    remaining = iterate(engine, start, end)
    pairs, is_full = take_slice(remaining, most_keys)
    return pairs, is_full and next(remaining, None) is not None


def unzip(pairs: Pairs) -> tuple[list[bytes], list[bytes]]:
    """Return the keys and the records of ``pairs``."""
    return [key for key, _ in pairs], [record for _, record in pairs]
