"""No thread of a program waits for the sockets that an interrupted call has left behind."""

import sys
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from threading import Thread
from types import SimpleNamespace

import pytest
import zmq

from kvbus.client.transport.sockets import SocketPool
from tests.live.polling import wait_for

PATIENCE_SECONDS = 10


class Interrupted(BaseException):
    pass


def interrupt_at(step, call):
    """Raise at one step of a call, as a signal handler can. Return whether the call had that many steps."""
    steps = count()

    def trace(frame, event, argument):
        if next(steps) == step:
            raise Interrupted
        return trace

    previous = sys.gettrace()
    with suppress(Interrupted):
        sys.settrace(trace)
        try:
            call()
        finally:
            sys.settrace(previous)
        return False
    return True


def without_hanging(call):
    result = Future()
    Thread(target=lambda: result.set_result(call()), daemon=True).start()
    return result.result(PATIENCE_SECONDS)


def pool_with_half_built_socket(sockets):
    """The context does not know the socket yet, so its termination waits for that socket."""
    pool = SocketPool(None, None, None, SimpleNamespace(key="", failure_timeout_ms=1000))
    sockets.append(zmq.backend.Socket(pool._open_context(), zmq.DEALER))
    return pool


@pytest.fixture
def sockets():
    yield (opened := [])
    for each in opened:
        each.close(0)


def test_dropping_an_interrupted_pool_does_not_wait_for_its_sockets(sockets):
    assert without_hanging(lambda: not pool_with_half_built_socket(sockets).connections)


def test_interrupted_abandonment_can_be_repeated_and_ends_the_context(sockets):
    def abandon_twice(step):
        pool = pool_with_half_built_socket(sockets)
        was_interrupted = interrupt_at(step, pool.abandon)
        pool.abandon()
        return was_interrupted

    for step in count():
        was_interrupted = without_hanging(lambda step=step: abandon_twice(step))
        context = sockets[-1].context
        sockets.pop().close(0)
        wait_for(
            lambda context=context: context.closed,
            f"the end of the context after step {step}",
            seconds=PATIENCE_SECONDS,
        )
        if not was_interrupted:
            break
