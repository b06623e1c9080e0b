"""A thread with a private file descriptor table, which can open files when the process has no descriptors left.

The threads of a process share one descriptor table and its limit. Once client connections have filled the table,
opening a file can fail at any time. Closing another file first does not help, because ZeroMQ accepts the next client as
soon as a slot is free. On Linux, a thread can switch to a table of its own.
"""

import ctypes
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_AFTER_STANDARD_STREAMS = 3
_LAST_DESCRIPTOR = 2**32 - 1
_CLOSE_RANGE_UNSHARE = 2


class PrivateDescriptorThread:
    """Runs calls one at a time in a thread with a private descriptor table, at a cost of about 60 µs per call.

    Without close_range(2) (macOS, Linux before 5.9, glibc before 2.34), the thread shares the process's table and can
    also fail with "too many open files".
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "separate-files", initializer=_unshare_descriptor_table)

    def run[*Arguments, Result](self, work: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Call ``work`` in the thread, and return its result or raise its exception.

        Descriptors that ``work`` opens are valid only in that thread.
        """
        return self._thread.submit(work, *arguments).result()


def _unshare_descriptor_table() -> None:
    """Give the calling thread a private descriptor table that holds only the standard streams (close_range(2))."""
    close_range = getattr(ctypes.CDLL(None), "close_range", None)
    if close_range is not None:
        close_range(_AFTER_STANDARD_STREAMS, ctypes.c_uint(_LAST_DESCRIPTOR), _CLOSE_RANGE_UNSHARE)
