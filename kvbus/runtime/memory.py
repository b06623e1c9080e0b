"""When the C library keeps freed memory, and when the process returns it to the operating system.

After a burst of large replies or a flood of requests, the C library keeps the freed memory for reuse. The process
therefore stays at its peak size, which has been observed to reach 280 MB.
"""

import ctypes
import os
from collections.abc import Callable
from functools import cache, partial
from math import inf
from pathlib import Path

_STATM = Path("/proc/self/statm")
_CHECK_SECONDS = 0.95
"""The minimum time between checks. It is just below the poll interval of an idle node, so that every poll checks."""
_EAGER_SECONDS = 30.0
_RETRY_SECONDS = 60.0
_BUSY_TURNS = 100
_MIN_GROWTH_BYTES = 16 << 20
# The parameters of mallopt(3).
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_KEPT_BYTES, _MAPPED_BYTES = 16 << 20, 4 << 20


def tune_allocator() -> None:
    """Let glibc reuse the buffers of ordinary batches, and return those of the largest requests at once.

    By default, glibc adapts both thresholds to the largest buffer that has been freed. With batches of 10 KB values, it
    returns memory that the next batch must fault in again. After one request of 10 MB, each thread keeps such buffers.
    """
    if (set_option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        set_option(_M_TRIM_THRESHOLD, _KEPT_BYTES)
        set_option(_M_MMAP_THRESHOLD, _MAPPED_BYTES)


class Reclaimer:
    """Releases freed memory after a burst has ended.

    The reclaimer checks once per second, and releases memory if both of these conditions hold:

    - The node has done little work since the last check.
    - The resident size of the process is at least 16 MiB above the lowest size seen.

    Memory that remains after a release may be in use, or may be freed a moment later. The reclaimer therefore keeps
    trying. It tries at every check for 30 seconds after the node was busy or grew by another 16 MiB. After that, it
    tries once per minute.
    """

    def __init__(self, resident_bytes: Callable[[], int], release: Callable[[], object]) -> None:
        self._resident_bytes = resident_bytes
        self._release = release
        self._lowest_resident = inf
        self._resident_after_release = 0
        self._checked_at = self._eager_until = self._retry_at = 0.0
        self._turns = 0

    def release_now(self) -> None:
        """Release freed memory although the node is busy, because a flood of requests needs the room."""
        self._release()

    def poll(self, now: float, turns: int) -> None:
        """Release freed memory if that is due.

        ``turns`` counts the event loop's wake-ups that found work since the node started. It shows how busy the node
        is.
        """
        if now < self._checked_at + _CHECK_SECONDS:
            return
        is_busy = turns - self._turns > _BUSY_TURNS
        self._checked_at, self._turns = now, turns
        resident = self._resident_bytes()
        if is_busy or resident >= self._resident_after_release + _MIN_GROWTH_BYTES:
            self._eager_until = now + _EAGER_SECONDS
        if resident < self._lowest_resident + _MIN_GROWTH_BYTES:
            self._lowest_resident = min(self._lowest_resident, resident)
        elif not is_busy and (now < self._eager_until or now >= self._retry_at):
            self._release()
            self._resident_after_release = self._resident_bytes()
            self._retry_at = now + _RETRY_SECONDS


def process_reclaimer() -> Reclaimer:
    """Return a reclaimer for this process. It does nothing if ``/proc`` or ``malloc_trim`` is unavailable."""
    trim: Callable[[int], int] | None = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is None:
        return Reclaimer(lambda: 0, lambda: None)
    return Reclaimer(resident_meter(), partial(trim, 0))


@cache
def resident_meter() -> Callable[[], int]:
    """Return a function for the resident size of this process, which is 0 if ``/proc`` is unavailable."""
    if not _STATM.exists():
        return lambda: 0
    # The file stays open so that checks still work when the process has run out of file descriptors.
    return partial(_resident_bytes, os.open(_STATM, os.O_RDONLY | os.O_CLOEXEC))


def _resident_bytes(statm: int) -> int:
    return int(os.pread(statm, 128, 0).split()[1]) * os.sysconf("SC_PAGE_SIZE")
