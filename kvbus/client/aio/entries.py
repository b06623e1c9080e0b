"""The iterator that ``scan`` returns. It is no generator, because a generator ends at its first error."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from copy import copy
from typing import Any

from kvbus.client.api.scan import Progress
from kvbus.client.replies import Fields, ScanEntry


class AsyncEntries(AsyncIterator[ScanEntry]):
    """An iterator over the entries of a scan. After an error, the next step fetches the failed page again.

    With asyncio, it can also continue after a cancellation.
    """

    _unread: Iterator[ScanEntry] = iter(())
    _is_closed = _is_fetching = False

    def __init__[S: Progress](self, scan: S, next_page: Callable[[S], Awaitable[list[ScanEntry]]]) -> None:
        self._scan: Progress = scan
        self._next_page: Callable[[Any], Awaitable[list[ScanEntry]]] = next_page

    @property
    def degraded(self) -> bool:
        """Whether too few replicas responded for any page so far, including pages without keys."""
        return self._scan.degraded

    @property
    def receipt(self) -> Fields | None:
        """The consistency guarantee of the most recent page, if a receipt was requested."""
        return self._scan.receipt

    async def __anext__(self) -> ScanEntry:
        while True:
            # A signal handler may raise after a call of ``next``, which would lose the entry. It cannot after this.
            for entry in self._unread:
                return entry
            await self.fetch_into(self._keep)

    async def fetch_into(self, deliver: Callable[[list[ScanEntry]], None]) -> None:
        """Pass the next page to ``deliver``, or raise ``StopAsyncIteration`` if there is none."""
        self._begin_fetch()
        try:
            scan = copy(self._scan)
            if scan.finished or self._is_closed:
                raise StopAsyncIteration
            entries = await self._next_page(scan)
            deliver([] if self._is_closed else entries)
            self._scan = scan
        finally:
            self._is_fetching = False

    async def aclose(self) -> None:
        """Stop the scan early."""
        self._is_closed, self._unread = True, iter(())

    def _begin_fetch(self) -> None:
        """Begin a fetch. It advances a copy of the scan, so a page that was not delivered is the next one again."""
        if self._is_fetching:
            raise RuntimeError("another task or thread is reading this scan; give each reader a scan of its own")
        self._is_fetching = True

    def _keep(self, entries: list[ScanEntry]) -> None:
        self._unread = iter(entries)
