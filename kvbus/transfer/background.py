"""A background thread for requests, so that dump and load can encode or parse records while the nodes work."""

import sys
from collections.abc import Generator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager

_SWITCH_SECONDS = 0.0002


@contextmanager
def request_thread() -> Generator[Executor]:
    """Yield an executor with one thread.

    Leaving the block does not wait for the thread. Closing the client stops any request that the thread is running.
    """
    executor, interval = ThreadPoolExecutor(1), sys.getswitchinterval()
    # Shorten the switch interval. The thread releases the GIL at every socket call, and would by default wait 5 ms each
    # time to get it back.
    sys.setswitchinterval(_SWITCH_SECONDS)
    try:
        yield executor
    finally:
        executor.shutdown(wait=False)
        sys.setswitchinterval(interval)
