"""The iterator that ``scan`` returns. It is no generator, because a generator ends at its first error."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from copy import copy
from typing import Any

from kvbus.client.api.scan import Columns, Progress
from kvbus.client.replies import Fields, ScanEntry
from kvbus.errors import ClientError

type _NextPage[S] = Callable[[S, Callable[[], None] | None], Awaitable[Columns]]
"""Fetches a page and advances the state. It may call the function while it waits for the reply."""


class AsyncEntries(AsyncIterator[ScanEntry]):
    """An iterator over the entries of a scan. After an error, the next step fetches the failed page again.

    With asyncio, it can also continue after a cancellation.
    """

    _unread: Iterator[ScanEntry] = iter(())
    # A page that was fetched but not delivered, and the state after it. ``state`` follows the delivered pages.
    _fetched: tuple[Columns, Progress] | None = None
    _is_closed = _is_fetching = False

    def __init__[S: Progress](self, scan: S, next_page: _NextPage[S]) -> None:
        self.state: Progress = scan
        self._next_page: _NextPage[Any] = next_page

    @property
    def degraded(self) -> bool:
        """Whether too few replicas responded for any page so far, including pages without keys."""
        return self.state.degraded

    @property
    def receipt(self) -> Fields | None:
        """The consistency guarantee of the most recent page, if a receipt was requested."""
        return self.state.receipt

    async def __anext__(self) -> ScanEntry:
        while True:
            # A signal handler may raise after a call of ``next``, which would lose the entry. It cannot after this.
            for entry in self._unread:
                return entry
            await self.fetch_into(self._keep)

    async def fetch_into(self, deliver: Callable[[Columns], None], *, reads_ahead: bool = False) -> None:
        """Pass the next page to ``deliver``, or raise ``StopAsyncIteration`` if there is none.

        With ``reads_ahead``, a node reads the following page of a long scan while ``deliver`` runs.
        """

        def deliver_once() -> None:
            if self.state is not scan:
                deliver(Columns([]) if self._is_closed else page)
                self.state, self._fetched = scan, None

        self._begin_fetch()
        try:
            if self.state.finished or self._is_closed:
                raise StopAsyncIteration
            page, scan = self._fetched = self._fetched or await self._fetch_after(self.state, None)
            following = None
            if reads_ahead and self.state.is_long and not scan.finished:
                # The caller gets this page first. If the error lasts, the step that needs the following page raises it.
                with suppress(ClientError):
                    following = await self._fetch_after(scan, deliver_once)
            deliver_once()
            self._fetched = following
        finally:
            self._is_fetching = False

    async def aclose(self) -> None:
        """Stop the scan early."""
        self._is_closed, self._unread, self._fetched = True, iter(()), None

    async def _fetch_after(self, state: Progress, meanwhile: Callable[[], None] | None) -> tuple[Columns, Progress]:
        """Advance a copy of ``state``, so that a page that is lost to an exception is the next one again."""
        advanced = copy(state)
        return await self._next_page(advanced, meanwhile), advanced

    def _begin_fetch(self) -> None:
        if self._is_fetching:
            raise RuntimeError("another task or thread is reading this scan; give each reader a scan of its own")
        self._is_fetching = True

    def _keep(self, page: Columns) -> None:
        self._unread = iter(page.entries())
