"""Background threads that run for the duration of a block."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from socketserver import BaseServer
from threading import Event, Thread
from time import sleep


@contextmanager
def in_threads(is_over: Event, works: Iterable[Callable[[], object]], *, apart_seconds: float = 0) -> Iterator[None]:
    """Run each of ``works`` in its own thread. After the block, set ``is_over`` and wait until they have returned."""
    threads = [Thread(target=work) for work in works]
    for thread in threads:
        thread.start()
        sleep(apart_seconds)
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


@contextmanager
def serving(server: BaseServer) -> Iterator[BaseServer]:
    """Run a server in a thread, and close it after the block."""
    with server, in_threads(Event(), [lambda: server.serve_forever(0.01)]):
        try:
            yield server
        finally:
            server.shutdown()
