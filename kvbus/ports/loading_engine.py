"""The LoadingEngine interface, with which an engine takes part in sorted loads (:mod:`kvbus.store.sorted_load`)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from kvbus.ports.engine import Pairs

Summarize = Callable[[list[bytes], list[bytes]], Any]
"""A pure and picklable function of a batch's keys and records. It raises ``ValueError`` for an invalid record."""


class Loaded(NamedTuple):
    """The result of ``summarize`` for all records of a batch, and those records that local entries hide."""

    summary: Any
    hidden: Pairs


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The pages for one call of :meth:`LoadingEngine.load_sorted`.

    Attributes:
        pages: The pages, in any order.
        prefixes: Each key must start with one of these.
        summarize: The function that the engine's worker calls with the sorted keys and their records.
        after_lsn: A durable log position. The tables must never be used with a log that ends before it.
        is_wanted: The engine declines the batch if this returns False just before the records would become visible.
        done: Receives the result as soon as the records are visible and durable, or None if the batch is declined.
    """

    pages: Sequence[bytes]
    prefixes: Sequence[bytes]
    summarize: Summarize | None
    after_lsn: int
    is_wanted: Callable[[], bool]
    done: Callable[[Loaded | None], object]


class LoadingEngine(Protocol):
    """An optional extension of :class:`~kvbus.ports.engine.Engine`, which makes rebuilds and moves cheaper."""

    @property
    def load_bytes(self) -> int:
        """The size of a full batch, or 0 while the engine declines all batches."""
        ...

    def load_sorted(self, batch: Batch) -> None:
        """Store a batch in the background, behind all local entries. A purged key counts as a local entry."""
        ...
