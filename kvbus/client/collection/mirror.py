"""The part of ``Mirror`` and ``AsyncMirror`` that performs no I/O."""

from __future__ import annotations

import os
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from logging import getLogger
from typing import TypeVar

from kvbus.client.api.watch import Change
from kvbus.client.collection.keys import Key
from kvbus.client.collection.view import ChangeDecoder

T = TypeVar("T")
BEAT_SECONDS = 1.0
"""The heartbeat interval of a mirror's watch, which bounds the age of a mirror that is up to date."""
_log = getLogger("kvbus.client")


class MirrorState(Mapping[Key, T]):
    """A read-only mapping that receives the changes of a watch. Other threads may read it meanwhile."""

    _clock: Callable[[], float]

    def __init__(self, decode: ChangeDecoder[T]) -> None:
        self._decode = decode
        self._values: dict[Key, T] = {}
        self._heard_at = 0.0
        # The process in which the mirror is running, or None before and after its block.
        self._process: int | None = None
        self._failure: Exception | None = None

    @property
    def age_ms(self) -> int:
        """The milliseconds since the last change or heartbeat. It exceeds 2,000 only during an outage or overload."""
        self._current()
        return int((self._clock() - self._heard_at) * 1000)

    def copy(self) -> dict[Key, T]:
        """Return the current state as a ``dict``, which later changes do not affect."""
        return self._current().copy()

    def __getitem__(self, key: Key) -> T:
        return self._current()[key]

    def __len__(self) -> int:
        return len(self._current())

    # A change may arrive during a loop, so each loop gets a copy.
    def __iter__(self) -> Iterator[Key]:
        return iter(self.copy())

    def items(self) -> ItemsView[Key, T]:
        """Return the keys and values of a :meth:`copy`."""
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        """Return the values of a :meth:`copy`."""
        return self.copy().values()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._values.copy()!r})"

    def _current(self) -> dict[Key, T]:
        """Return the values, unless nothing keeps them current any more."""
        if self._process != os.getpid():
            raise RuntimeError("a mirror can be read only inside its with block, and in the process that entered it")
        if self._failure is not None:
            raise RuntimeError(f"the mirror has stopped: {self._failure}; open a new one") from self._failure
        return self._values

    def _reset(self, clock: Callable[[], float]) -> None:
        if self._process == os.getpid():
            raise RuntimeError("this mirror is in use; call mirror() for each with block")
        self._values, self._failure, self._clock = {}, None, clock

    def _apply(self, stored: Change) -> bool:
        """Apply a change, and return whether the watch has caught up."""
        self._heard_at = self._clock()
        if (change := self._decode(stored)) is None:
            return False
        if change.key is None:
            return True
        if change.value is None:
            self._values.pop(change.key, None)
        else:
            self._values[change.key] = change.value
        return False

    def _fail(self, error: Exception) -> None:
        _log.error("a mirror has stopped, so reading it now raises RuntimeError: %s", error)
        self._failure = error

    def _on_watch_closed(self) -> None:
        self._failure = RuntimeError("its client was closed")
