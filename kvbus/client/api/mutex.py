"""Mutual exclusion that survives an exception from a signal handler.

In Python 3.14, a handler can raise after ``with lock:`` has acquired the lock and before the block is protected. The
lock would then stay taken for ever.
"""

from collections.abc import Callable
from functools import wraps
from threading import RLock
from typing import Concatenate, Protocol


class Guarded(Protocol):
    """An object that threads share. Its mutex is reentrant, because a signal handler may use the object too."""

    mutex: RLock


def exclusive[Owner: Guarded, **P, T](
    method: Callable[Concatenate[Owner, P], T],
) -> Callable[Concatenate[Owner, P], T]:
    """Make a method hold the mutex of its object."""

    @wraps(method)
    def locked(owner: Owner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        is_acquired = False
        try:
            is_acquired = owner.mutex.acquire()
            return method(owner, *args, **kwargs)
        finally:
            # A handler may have raised during the wait for the mutex, or just after it. Only the mutex knows which.
            try:
                owner.mutex.release()
            except RuntimeError:
                if is_acquired:
                    raise

    return locked
