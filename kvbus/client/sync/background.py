"""The functions through which the layers use threads. :mod:`kvbus.client.aio.background` has them for tasks."""

from collections.abc import Callable
from functools import partial
from threading import Thread, get_ident
from time import monotonic

from kvbus.client.sync.watch import Changes


def current_clock() -> Callable[[], float]:
    return monotonic


def current_holder() -> object:
    return get_ident()


def follow_in_background(follow: Callable[[Changes], None], changes: Changes) -> Callable[[], object]:
    """Start ``follow`` in a thread, and return the function that stops it."""
    follower = Thread(target=follow, args=(changes,), name="kvbus-mirror", daemon=True)
    follower.start()
    return partial(_stop, changes, follower)


def _stop(changes: Changes, follower: Thread) -> None:
    """Wait for the thread only if the watch was closed, because a signal handler may raise before that."""
    changes.close()
    follower.join()
