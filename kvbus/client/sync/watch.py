"""The iterator that the blocking client's ``watch`` and ``changes`` return."""

from collections.abc import Callable
from typing import Self

from kvbus.client.api.watch import Change, Watch
from kvbus.client.sync.base_changes import BaseChanges


class Changes[Event = Change](BaseChanges[Event]):
    """The changes of one watch or feed, which stops when you close this iterator or drop the last reference to it.

    The iterator is also a context manager, which closes it on exit.
    """

    def __init__(self, watch: Watch[Event], wait_until: Callable[[Callable[[], bool]], None]) -> None:
        self.state = watch
        self._poll_until = wait_until

    def __enter__(self) -> Self:
        return self

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        self._poll_until(condition)
