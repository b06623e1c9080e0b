"""Sorted loads, which store the records of a transfer as tables, without the commit log, a memtable or a compaction.

A transfer delivers *pages*. A page is a column of keys followed by a column of records (:mod:`kvbus.core.columns`).
The engine puts the records *behind* its own entries. It returns the records that its own entries hide, and it may
decline any batch of pages. The mode stores all of these with ordinary writes, so a load has the same result as
ordinary writes of all pages. An engine that does not implement :class:`LoadingEngine` declines everything.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.ports.engine import Engine, Pairs
from kvbus.ports.loading_engine import Batch, Loaded, LoadingEngine, Summarize
from kvbus.store.engine_ranges import take_slice, unzip

_MIN_BATCH_DIVISOR = 32
"""A batch is not worth a table unless it has one of this many parts of the full size."""
_FULL_SIZE_LOADS = 4
"""More loads than this get smaller batches, so that their memory is bounded. Each load holds up to two batches."""
_HIDDEN_PAGE_KEYS = 256


def pack_page(pairs: Pairs) -> bytes:
    """Encode keys and their records as a page."""
    keys, records = unzip(pairs)
    return pack_full_column(keys) + pack_full_column(records)


def unpack_page(page: bytes) -> tuple[list[bytes], list[bytes]]:
    """Decode a page into its keys and records.

    Raises:
        ColumnError: The page is malformed.
    """
    keys, end = unpack_full_column(page)
    records, end = unpack_full_column(page, end)
    if len(keys) != len(records) or end != len(page):
        raise ColumnError("a page must have one record per key and no trailing bytes")
    return keys, records


class Loader:
    """The open loads of one mode."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._loads: list[SortedLoad] = []

    def add(self, load: SortedLoad) -> None:
        """Count ``load`` for as long as it is open."""
        self._loads = [*(each for each in self._loads if each.is_open()), load]

    def open_count(self) -> int:
        """Return the number of loads that may still store records."""
        self._loads = [each for each in self._loads if each.is_open()]
        return len(self._loads)

    def batch_bytes(self) -> int:
        """Return the size of a full batch, or 0 if the engine takes no batches."""
        full_bytes: int = getattr(self.engine, "load_bytes", 0)
        return full_bytes * _FULL_SIZE_LOADS // max(self.open_count(), _FULL_SIZE_LOADS)


class SortedLoad:
    """The receiving end of one transfer. Its owner adds pages, calls :meth:`poll`, and stores the ``leftovers``.

    Args:
        loader: The mode's loader.
        is_open: Once this returns False, no further record becomes visible.
        prefixes: Returns the prefixes of the keys that may bypass ordinary writes now. If the result changes while the
            engine works on a batch, the batch is declined.
        on_loaded: Runs at the moment when a batch becomes visible.
        summarize: See :class:`Batch`.
        after_lsn: No batch is loaded before the commit log is durable up to here.
        needs_log: Whether the tables would be misread if the disk later lost the log up to ``after_lsn``.

    Attributes:
        leftovers: The pages that the owner must store with ordinary writes.
        is_loading: Whether the engine has a batch.
    """

    def __init__(
        self,
        loader: Loader,
        *,
        is_open: Callable[[], bool],
        prefixes: Callable[[], Sequence[bytes]],
        on_loaded: Callable[[Loaded], object],
        summarize: Summarize | None = None,
        after_lsn: int = 0,
        needs_log: bool = False,
    ) -> None:
        self._loader, self.is_open, self._prefixes = loader, is_open, prefixes
        self._on_loaded, self._summarize, self._after_lsn = on_loaded, summarize, after_lsn
        self._needs_log = needs_log
        self._pages: list[bytes] = []
        self._size_bytes = 0
        self._has_all = self._is_due = self.is_loading = False
        self.leftovers: deque[bytes] = deque()
        loader.add(self)

    @property
    def is_full(self) -> bool:
        """Whether the sender must wait."""
        return self._is_due or bool(self.leftovers)

    @property
    def is_done(self) -> bool:
        """Whether all pages have arrived, and each is in durable tables or has been taken from ``leftovers``."""
        return self._has_all and not (self._pages or self.is_loading or self.leftovers)

    def add(self, pages: Sequence[bytes], *, is_last: bool) -> None:
        """Add the next pages."""
        self._pages += pages
        self._size_bytes += sum(map(len, pages))
        self._has_all = is_last
        self.poll()

    def poll(self) -> None:
        """Hand the collected pages to the engine, if they fill a batch and the engine can take it."""
        if not self._pages:
            return
        engine, prefixes = self._loader.engine, list(self._prefixes())
        batch_bytes = self._loader.batch_bytes() if prefixes else 0
        self._is_due = self._has_all or self._size_bytes >= batch_bytes
        if not self._is_due:
            return
        if not 0 < batch_bytes <= self._size_bytes * _MIN_BATCH_DIVISOR:
            self.leftovers += self._take_pages()
        elif not self.is_loading and self._after_lsn <= engine.durable_lsn:
            self.is_loading, pages = True, self._take_pages()
            batch = Batch(
                pages=pages,
                prefixes=prefixes,
                summarize=self._summarize,
                after_lsn=self._after_lsn if self._needs_log else 0,
                is_wanted=lambda: self.is_open() and list(self._prefixes()) == prefixes,
                done=partial(self._on_done, pages),
            )
            cast("LoadingEngine", engine).load_sorted(batch)

    def _take_pages(self) -> list[bytes]:
        pages, self._pages, self._size_bytes, self._is_due = self._pages, [], 0, False
        return pages

    def _on_done(self, pages: list[bytes], loaded: Loaded | None) -> None:
        self.is_loading = False
        if loaded is None:
            self.leftovers += pages
            return
        self._on_loaded(loaded)
        hidden = iter(loaded.hidden)
        while pairs := take_slice(hidden, _HIDDEN_PAGE_KEYS)[0]:
            self.leftovers.append(pack_page(pairs))
