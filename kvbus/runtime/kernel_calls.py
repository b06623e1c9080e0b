"""The system calls that a node can do without, and the report of those that the kernel refuses.

None of these calls needs a privilege, but a sandbox or an old kernel may refuse them. The code that uses them continues
without an error, often in another thread or process. The node therefore tries each call once when it starts.
"""

import ctypes
import os
import sys
from collections.abc import Callable
from errno import EBADF, EINVAL
from functools import partial

Log = Callable[[str, dict[str, object]], None]


def log_refusal(log: Log, call: str, error: OSError, effect: str) -> None:
    """Report that the kernel has refused ``call``, with the consequence for the operator."""
    log("system_call_refused", {"call": call, "error": error.strerror, "effect": effect})


def report_refused_calls(log: Log) -> None:
    """Try each optional system call without changing anything, and log those that fail."""
    if sys.platform != "linux":
        return
    calls: tuple[tuple[str, Callable[[], None], str], ...] = (
        (
            "sched_setaffinity",
            lambda: os.sched_setaffinity(0, os.sched_getaffinity(0)),
            "compactions can delay fsyncs",
        ),
        ("sync_file_range", partial(_call_on_no_file, "sync_file_range", 0, 0, 0), "compactions can delay fsyncs"),
        (
            "close_range",
            partial(_call_on_no_file, "close_range", 0, 0),
            "reads can fail while clients use up all file descriptors",
        ),
        (
            "statx",
            partial(_call_on_no_file, "statx", b"-", 0, 0, ctypes.create_string_buffer(256)),
            "a change of the data directory's owner looks like a restored copy",
        ),
    )
    for call, attempt, effect in calls:
        try:
            attempt()
        except OSError as error:
            log_refusal(log, call, error, effect)


def _call_on_no_file(name: str, *arguments: object) -> None:
    """Call a function of the C library on an invalid descriptor, and raise if it fails for any other reason."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is None:
        raise OSError(None, "the C library lacks this function")
    if function(-1, *arguments) and (error := ctypes.get_errno()) not in (EBADF, EINVAL):
        raise OSError(error, os.strerror(error))
