"""Short range reads on any storage engine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from kvbus.ports.engine import Engine, IteratingEngine


def iterate(engine: Engine, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ``(key, record)`` pairs with ``start <= key < end``. The next write invalidates the iterator.

    If the engine does not implement :class:`~kvbus.ports.engine.IteratingEngine`, a reverse read loads the whole range.
    """
    if start >= end:
        return iter(())
    if hasattr(engine, "iterate"):
        return cast("IteratingEngine", engine).iterate(start, end, reverse=reverse)
    return reversed([*engine.scan(start, end)]) if reverse else engine.scan(start, end)
