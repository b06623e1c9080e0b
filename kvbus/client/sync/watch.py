"""The iterator that the blocking client's ``watch`` and ``changes`` return."""

from collections.abc import Callable, Generator
from types import TracebackType
from typing import NoReturn, Self

from kvbus.client.api.watch import Change, Watch


class Changes[Event = Change](Generator[Event]):
    """The changes of one watch or feed, which stops when you close this iterator or drop the last reference to it.

    The iterator is also a context manager, which closes it on exit.
    """

    def __init__(self, watch: Watch[Event], wait_until: Callable[[Callable[[], bool]], None]) -> None:
        self.state = watch
        self._wait_until = wait_until

    def send(self, value: None, /) -> Event:
        """Wait for the next change and return it, as ``next`` does."""
        watch = self.state
        while (change := watch.pop_change()) is None:
            if watch.is_over:
                raise StopIteration
            self._wait_until(watch.is_readable)
        return change

    def throw(
        self,
        kind: type[BaseException] | BaseException,
        error: BaseException | object = None,
        traceback: TracebackType | None = None,
        /,
    ) -> NoReturn:
        """Stop the watch and raise the exception, as a generator does."""
        self.close()
        raise error if isinstance(error, BaseException) else kind

    def close(self) -> None:
        """Stop the watch and end the iteration. Any thread or signal handler may call this method."""
        self.state.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        self.close()
