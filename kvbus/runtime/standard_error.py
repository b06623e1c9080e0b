"""A replacement for standard error that never blocks and never fails.

A write fails on a full disk or a closed pipe, and it blocks for ever on a pipe that is not being read. Loggers,
warnings and tracebacks all write to ``sys.stderr``, so this module replaces that stream.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from io import RawIOBase, TextIOWrapper
from queue import SimpleQueue
from threading import Event, Thread
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_STDERR = 2
_MAX_QUEUED_WRITES = 4096
_DRAIN_SECONDS = 1.0
_MAX_FILE_BYTES = 8 << 20


def detach_standard_error(file: str | None = None) -> None:
    """Replace ``sys.stderr`` with a stream that a background thread writes out on a best-effort basis.

    ``file`` is the file that standard error is redirected to. Pass it only if it should be rotated. When the file
    reaches its size limit, it is renamed to ``FILE.old``.
    """
    writer = BackgroundWriter(_STDERR, file)
    sys.stderr = TextIOWrapper(writer, encoding="utf-8", errors="backslashreplace", write_through=True)
    atexit.register(sys.stderr.close)


class BackgroundWriter(RawIOBase):
    """A stream whose writes are queued. A thread writes the data to ``descriptor`` and drops them on an error."""

    name = "<stderr>"

    def __init__(self, descriptor: int, file: str | None = None) -> None:
        self._descriptor = descriptor
        self._file = file
        # Use a duplicate, because the descriptor may briefly refer to another file while a child process starts.
        self._target = os.dup(descriptor)
        # Unlike other queues, SimpleQueue is reentrant. A put may be interrupted by another put, for example when a
        # destructor issues a warning.
        self._queue: SimpleQueue[bytes | Event] = SimpleQueue()
        Thread(target=self._write_loop, name="standard error", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Return the original file descriptor."""
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._target)

    def write(self, data: ReadableBuffer, /) -> int:
        """Queue ``data``, or drop it if the queue is full."""
        item = bytes(data)
        if self._queue.qsize() < _MAX_QUEUED_WRITES:
            self._queue.put(item)
        return len(item)

    def drain(self) -> None:
        """Wait up to one second for the queued data to be written."""
        drained = Event()
        self._queue.put(drained)
        drained.wait(_DRAIN_SECONDS)

    def close(self) -> None:
        """Close the stream after waiting briefly for the queued data to be written."""
        if not self.closed:
            self.drain()
        super().close()

    def _write_loop(self) -> None:
        is_mid_line = False
        while True:
            item = self._queue.get()
            if isinstance(item, Event):
                item.set()
                continue
            # If the disk filled up in the middle of a line, start the next write on a new line.
            data, written = b"\n" * is_mid_line + item, 0
            with suppress(OSError):
                while written < len(data):
                    written += os.write(self._target, data[written:])
                if self._file is not None and os.fstat(self._target).st_size >= _MAX_FILE_BYTES:
                    self._rotate(self._file)
            is_mid_line = written < len(data) and (is_mid_line or written > 0)

    def _rotate(self, file: str) -> None:
        """Rotate the log file. It is renamed rather than copied, because the disk may have no space for a copy."""
        if not os.path.samestat(os.stat(file), os.fstat(self._target)):
            # The directory was moved, so this path may now be another process's file.
            return
        new_file = os.open(f"{file}.new", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            os.replace(file, f"{file}.old")
            os.replace(f"{file}.new", file)
            os.dup2(new_file, self._target, inheritable=False)
            os.dup2(new_file, self._descriptor)
        finally:
            os.close(new_file)
