"""Coroutine methods that start when they are called, not when they are awaited.

The method runs in the caller until it first has to wait, and a task runs the rest. Unlike an eager task of asyncio, a
call that does not wait creates no task.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Generator
from functools import partial, wraps
from typing import Any, Concatenate, cast

from kvbus.client.aio.futures import ReplyFuture


class _Started[T](Coroutine[Any, Any, T]):
    """A coroutine that is already waiting for ``awaited``, wrapped so that a task can take it over."""

    def __init__(self, coroutine: Coroutine[Any, Any, T], awaited: object) -> None:
        self._coroutine = coroutine
        self._awaited = [awaited]

    def send(self, value: None, /) -> Any:
        return self._awaited.pop() if self._awaited else self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._awaited.clear()
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, T]:
        raise TypeError("only a task can continue a coroutine that has started")


def starts_at_once[Owner, **P, T](
    can_use: Callable[[Any, asyncio.AbstractEventLoop], bool],
) -> Callable[
    [Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]]], Callable[Concatenate[Owner, P], ReplyFuture[T]]
]:
    """Return a decorator that makes a coroutine method start at once and return a future.

    All errors of the method are raised when the future is awaited.

    The method returns an ordinary, unstarted coroutine if no event loop is running, or if ``can_use`` returns False for
    the method's object and the running loop. This is needed because ``asyncio.run`` and
    ``asyncio.run_coroutine_threadsafe`` run the coroutine on a loop other than the caller's.
    """

    def decorate(
        method: Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]],
    ) -> Callable[Concatenate[Owner, P], ReplyFuture[T]]:
        @wraps(method)
        def call(owner: Owner, /, *args: P.args, **kwargs: P.kwargs) -> ReplyFuture[T]:
            coroutine, loop = method(owner, *args, **kwargs), _running_loop()
            if loop is None or not can_use(owner, loop):
                return cast("ReplyFuture[T]", coroutine)
            return _start(coroutine, loop)

        # Decorators and mocks choose their wrappers by this mark.
        inspect.markcoroutinefunction(call)
        return call

    return decorate


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _start[T](coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> ReplyFuture[T]:
    future: ReplyFuture[T] = ReplyFuture(loop=loop)
    try:
        awaited = coroutine.send(None)
    except StopIteration as end:
        future.set_result(end.value)
    except Exception as error:
        future.set_exception(error)
    else:
        task: asyncio.Task[T] = loop.create_task(_Started(coroutine, awaited))
        task.add_done_callback(partial(_copy_outcome, future))
        future.add_done_callback(lambda _: task.cancel())
    return future


def _copy_outcome[T](future: asyncio.Future[T], task: asyncio.Task[T]) -> None:
    if task.cancelled():
        future.cancel()
        return
    error = task.exception()
    if future.done():
        return
    if error is None:
        future.set_result(task.result())
    else:
        future.set_exception(error)
