"""Detection of asyncio tasks that die unnoticed. asyncio reports such a task only if it is garbage-collected."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from dataclasses import dataclass
from io import StringIO
from typing import Any


@dataclass
class TaskDeath:
    """The exception of a task. It outlives the task, so it must not refer to it.

    Attributes:
        is_noticed: None until the application uses the dead task. It is then True if the application asked for the
            result, and False if the application cancelled the task, because it believed that the task was running.
    """

    description: str = ""
    is_noticed: bool | None = None


class WatchedTask(asyncio.Task[Any]):
    """A task that passes its exception to ``on_death`` without retrieving it, so asyncio still logs it."""

    def __init__(
        self, on_death: Callable[[TaskDeath], None], loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> None:
        self._death, self._on_death = TaskDeath(), on_death
        super().__init__(coroutine, loop=loop, **options)
        self.add_done_callback(WatchedTask._report)

    def _report(self) -> None:
        # A finished task has a stack only if it has raised an exception.
        if frames := self.get_stack():
            self.print_stack(limit=0, file=(text := StringIO()))
            error = text.getvalue().splitlines()[1].strip()
            self._death.description = f"the task {frames[0].f_code.co_qualname} died with {error}"
            self._on_death(self._death)

    def _record_use(self, *, is_noticed: bool) -> None:
        if self.done() and self._death.is_noticed is None:
            self._death.is_noticed = is_noticed

    def result(self) -> Any:
        self._record_use(is_noticed=True)
        return super().result()

    def exception(self) -> BaseException | None:
        self._record_use(is_noticed=True)
        return super().exception()

    def cancel(self, msg: Any = None) -> bool:
        if self._death.description:
            self._record_use(is_noticed=False)
        return super().cancel(msg)

    def __await__(self) -> Generator[Any, None, Any]:
        self._record_use(is_noticed=True)
        return super().__await__()
