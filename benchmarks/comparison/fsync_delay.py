"""Injection of delays into the fsyncs of child processes, with seccomp user notifications (``seccomp_unotify(2)``).

Go programs such as etcd make system calls without the C library, so a preloaded library cannot delay them. A seccomp
filter treats all programs alike. It needs Linux 5.5 and no privileges, and it affects only this benchmark's children.
"""

import ctypes
import os
import platform
import select
import struct
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from heapq import heappop, heappush
from pathlib import Path
from threading import Thread
from time import monotonic

from benchmarks.harness.measurement import BenchmarkError

# The numbers of the system calls seccomp, fsync and fdatasync.
_SYSCALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
# The following constants are from linux/prctl.h, linux/seccomp.h and linux/bpf_common.h.
_NO_NEW_PRIVS, _SET_MODE_FILTER, _NEW_LISTENER, _CONTINUE = 38, 1, 8, 1
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
# The fields of a notification that are read are its id, the thread id and the call's first argument.
_NOTIFICATION = struct.Struct("=QI20xQ40x")
_RESPONSE = struct.Struct("=QqiI")
_POLL_SECONDS = 0.1


def unsupported() -> str | None:
    """Return the reason why this machine cannot delay fsyncs, or None if it can."""
    if sys.platform != "linux" or platform.machine() not in _SYSCALLS:
        return "delaying fsyncs needs Linux on x86-64 or ARM64"
    try:
        with ThreadPoolExecutor(1) as thread:
            os.close(thread.submit(_filter_this_thread).result())
    except BenchmarkError as error:
        return str(error)
    return None


class FsyncDelay:
    """Delays every fsync of the processes that :meth:`start` starts by ``seconds``.

    Stop those processes before calling :meth:`close`, because their fsyncs fail afterwards.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._stall = (Path(), 0.0, 0.0)
        self._is_closed = False
        self._thread: Thread | None = None

    def start[T](self, spawn: Callable[[], T]) -> T:
        """Call ``spawn`` in a thread whose child processes inherit the filter, and return its result."""
        with ThreadPoolExecutor(1) as thread:
            listener = thread.submit(_filter_this_thread).result()
            self._thread = Thread(target=self._serve, args=(listener,), daemon=True)
            self._thread.start()
            return thread.submit(spawn).result()

    def stall(self, folder: Path, *, after: float, seconds: float) -> None:
        """Schedule a period of ``seconds`` during which no fsync of a file in ``folder`` proceeds."""
        begin = monotonic() + after
        self._stall = (folder.resolve(), begin, begin + seconds)

    def close(self) -> None:
        """Stop the thread that releases the fsyncs."""
        self._is_closed = True
        if self._thread is not None:
            self._thread.join()

    def _serve(self, listener: int) -> None:
        libc = ctypes.CDLL(None)
        delayed: list[tuple[float, int]] = []
        while not self._is_closed:
            timeout = min(max(delayed[0][0] - monotonic(), 0.0), _POLL_SECONDS) if delayed else _POLL_SECONDS
            # Both ioctls fail if a signal has interrupted the fsync. The process then repeats the call.
            if select.select([listener], [], [], timeout)[0]:
                received = ctypes.create_string_buffer(_NOTIFICATION.size)
                if _has_exited(listener):
                    break
                if libc.ioctl(listener, ctypes.c_ulong(_RECEIVE), received) == 0:
                    call, thread_id, descriptor = _NOTIFICATION.unpack(received.raw)
                    heappush(delayed, (self._release_time(thread_id, descriptor), call))
            while delayed and delayed[0][0] <= monotonic():
                libc.ioctl(listener, ctypes.c_ulong(_SEND), _RESPONSE.pack(heappop(delayed)[1], 0, 0, _CONTINUE))
        os.close(listener)

    def _release_time(self, thread_id: int, descriptor: int) -> float:
        folder, begin, end = self._stall
        now = monotonic()
        if begin <= now < end:
            with suppress(FileNotFoundError):
                if Path(f"/proc/{thread_id}/fd/{descriptor}").readlink().is_relative_to(folder):
                    return end
        return now + self.seconds


def _has_exited(listener: int) -> bool:
    """Return whether all filtered processes have exited. On older kernels, receiving would then block forever."""
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    return any(events & select.POLLHUP for _, events in poller.poll(0))


def _filter_this_thread() -> int:
    """Install the filter in the calling thread, and return the descriptor that receives its notifications."""
    seccomp, fsync, fdatasync = _SYSCALLS[platform.machine()]
    instructions = (
        (_LOAD_WORD, 0, 0, 0),
        (_JUMP_IF_EQUAL, 2, 0, fsync),
        (_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _NOTIFY),
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(*map(ctypes.c_ulong, (_NO_NEW_PRIVS, 1, 0, 0, 0)))
    listener: int = libc.syscall(*map(ctypes.c_long, (seccomp, _SET_MODE_FILTER, _NEW_LISTENER)), program)
    if listener < 0:
        raise BenchmarkError(f"delaying fsyncs needs seccomp user notifications: {os.strerror(ctypes.get_errno())}")
    return listener
