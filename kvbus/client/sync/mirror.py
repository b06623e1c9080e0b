"""The mirror of the blocking client. A background thread keeps it current."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from threading import Thread
from time import monotonic
from typing import Self

from kvbus.client.collection.mirror import MirrorState
from kvbus.client.collection.view import ChangeDecoder
from kvbus.client.sync.watch import Changes


class Mirror[T](MirrorState[T]):
    """A read-only ``Mapping`` that a watch keeps current inside a ``with`` block. :meth:`Collection.mirror` creates it.

    Reading it sends no request, and decodes the value again, so the caller may change the result. While a partition is
    unavailable, its keys keep their last state and ``age_ms`` grows. A key raises ``InvalidValue`` or ``Siblings`` as
    the collection's ``get`` would, and so do ``items``, ``values`` and ``copy``. If the mirror's watch stops for good,
    as after a keyspace was dropped, every read raises ``RuntimeError``.
    """

    def __init__(self, watch: Callable[[], Changes], decode: ChangeDecoder[T]) -> None:
        super().__init__(decode)
        self._open_watch = watch
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._reset(monotonic)
        with ExitStack() as cleanup:
            changes = cleanup.enter_context(self._open_watch())
            self._attach(changes.state)
            if not any(map(self._apply, changes)):
                raise RuntimeError("the client is closed; open a new one")
            follower = Thread(target=self._follow, args=(changes,), name="kvbus-mirror", daemon=True)
            follower.start()
            cleanup.callback(_stop, changes, follower)
            self._process, self._cleanup = os.getpid(), cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._process = None
        self._cleanup.close()

    def _follow(self, changes: Changes) -> None:
        try:
            for change in changes:
                self._apply(change)
        except Exception as error:
            self._fail(error)
        else:
            self._on_watch_closed()


def _stop(changes: Changes, follower: Thread) -> None:
    """Wait for the thread only if the watch was closed, because a signal handler may raise before that."""
    changes.close()
    follower.join()
