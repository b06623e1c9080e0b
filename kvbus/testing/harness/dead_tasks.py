"""Detection of asyncio tasks that die unnoticed. asyncio reports such a task only if it is garbage-collected."""

import asyncio
from collections.abc import Generator
from io import StringIO
from typing import Any

from kvbus.testing.harness.journal import WARNING, Journal, Line


class WatchedTask(asyncio.Task[Any]):
    """A task whose exception is listed in ``journal`` until the application asks for the task's result."""

    def __init__(self, journal: Journal, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> None:
        self._journal, self._is_noticed = journal, False
        self._death: Line | None = None
        super().__init__(coroutine, loop=loop, **options)
        self.add_done_callback(WatchedTask._report)

    def _report(self) -> None:
        # A finished task has a stack only if it has raised. Calling exception() would silence asyncio's own report.
        if not self._is_noticed and (frames := self.get_stack()):
            self.print_stack(limit=0, file=(text := StringIO()))
            error = text.getvalue().splitlines()[1].strip()
            self._death = self._journal.line(WARNING, f"the task {frames[0].f_code.co_qualname} died with {error}")
            self._journal.dead_tasks.add(self._death)

    def _notice(self) -> None:
        self._is_noticed = self.done()
        self._journal.dead_tasks.discard(self._death)

    def result(self) -> Any:
        self._notice()
        return super().result()

    def exception(self) -> BaseException | None:
        self._notice()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Any]:
        self._notice()
        return super().__await__()

    def cancel(self, msg: Any = None) -> bool:
        # An application that cancels a dead task believed that it was running, so the exception stays listed.
        self._death = None
        return super().cancel(msg)
