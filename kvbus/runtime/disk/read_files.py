"""A bounded cache of file descriptors for reading. An evicted file is reopened on its next read.

A storage engine may read from more tables than the process can keep open. The cache must also leave descriptors free
for sockets, the commit log and the worker's files. Client connections can still exhaust the remaining descriptors.
Files are then read in a thread that has a private descriptor table.
"""

import os
import stat
from collections import OrderedDict
from dataclasses import dataclass
from errno import EBADF, EINVAL, EIO, EMFILE, ENFILE
from pathlib import Path

from kvbus.errors import CorruptionError
from kvbus.runtime.disk.private_descriptors import PrivateDescriptorThread

_OUT_OF_DESCRIPTORS = (EMFILE, ENFILE)
_MAX_ATTEMPTS = 8


@dataclass(slots=True, eq=False)
class Handle:
    """A file descriptor that :class:`OsReadFile` and :class:`ReadFiles` share. It is -1 once either has closed it."""

    descriptor: int


class ReadFiles:
    """A cache of at most ``capacity`` open files, which evicts them in the order in which they were opened."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        # Keyed by descriptor, oldest first.
        self._open: OrderedDict[int, Handle] = OrderedDict()
        self._private_thread: PrivateDescriptorThread | None = None

    def __len__(self) -> int:
        return len(self._open)

    def open(self, path: Path) -> OsReadFile:
        """Open a regular file.

        Raises:
            CorruptionError: The disk reported an I/O error.
            OSError: The file does not exist or cannot be opened.
        """
        try:
            return OsReadFile(self, path)
        except OSError as error:
            if error.errno != EIO:
                raise
            raise _corruption_error(error, path, 0) from error

    def acquire(self, path: Path) -> Handle | None:
        """Open ``path``, evicting a file if the cache is full. Return None if no descriptor is available."""
        try:
            descriptor = _open(path)
        except OSError as error:
            if error.errno not in _OUT_OF_DESCRIPTORS:
                raise
            # Closing another file first would not help, because a new client connection could take the free slot.
            return None
        while len(self._open) >= self._capacity:
            self._close_oldest()
        handle = self._open[descriptor] = Handle(descriptor)
        return handle

    def read_in_private_thread(self, path: Path, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer at the end of the file, when no descriptor is available."""
        if self._private_thread is None:
            self._private_thread = PrivateDescriptorThread()
        try:
            return self._private_thread.run(_read_once, path, offset, size)
        except OSError as error:
            if error.errno not in _OUT_OF_DESCRIPTORS:
                raise
            return self._evict_and_read(path, offset, size, error)

    def _evict_and_read(self, path: Path, offset: int, size: int, reason: OSError) -> bytes:
        """Close cached files to free a descriptor, then read. Raise ``reason`` if no descriptor becomes available."""
        for _ in range(_MAX_ATTEMPTS):
            self._close_oldest()
            handle = self.acquire(path)
            if handle is not None:
                return _read(handle.descriptor, offset, size)
        raise reason

    def _close_oldest(self) -> None:
        if self._open:
            _, oldest = self._open.popitem(last=False)
            _close(oldest)

    def release(self, handle: Handle) -> None:
        """Close a file, unless it is already closed."""
        if handle.descriptor >= 0:
            del self._open[handle.descriptor]
            _close(handle)


class OsReadFile:
    """A :class:`~kvbus.ports.disk.ReadFile` whose descriptor may be evicted by ``files`` between reads.

    The file must keep its name while it is in use, because it is reopened by path.
    """

    __slots__ = ("__weakref__", "_files", "_handle", "_path", "size")

    def __init__(self, files: ReadFiles, path: Path) -> None:
        self._files = files
        self._path: Path | None = path
        self._handle: Handle | None = None
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise OSError(EINVAL, "Not a regular file", str(path))
        self.size = status.st_size
        self._handle = files.acquire(path)

    def read(self, offset: int, size: int) -> bytes:
        path, handle = self._path, self._handle
        if path is None:
            raise OSError(EBADF, "The file is closed")
        try:
            if handle is None or handle.descriptor < 0:
                handle = self._handle = self._files.acquire(path)
                if handle is None:
                    return self._files.read_in_private_thread(path, offset, size)
            return _read(handle.descriptor, offset, size)
        except OSError as error:
            if error.errno != EIO:
                raise
            raise _corruption_error(error, path, offset) from error

    def close(self) -> None:
        self._path = None
        if self._handle is not None:
            self._files.release(self._handle)

    def __del__(self) -> None:
        # Close the file on garbage collection. Several scans may share an obsolete table, and none of them knows
        # whether it is the last reader.
        self.close()


def _corruption_error(error: OSError, path: Path, offset: int) -> CorruptionError:
    return CorruptionError(f"the disk cannot read it: {error}", path.name, offset)


def _open(path: Path) -> int:
    """Open ``path`` for reading, without waiting for a writer if it is a named pipe."""
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)


def _read(descriptor: int, offset: int, size: int) -> bytes:
    # With pread, a bad sector raises an error. With mmap, it would kill the process.
    data = os.pread(descriptor, size, offset)
    while 0 < len(data) < size:
        # The kernel reads at most 2 GiB per call. An empty result means the end of the file.
        part = os.pread(descriptor, size - len(data), offset + len(data))
        if not part:
            break
        data += part
    return data


def _read_once(path: Path, offset: int, size: int) -> bytes:
    descriptor = _open(path)
    try:
        return _read(descriptor, offset, size)
    finally:
        os.close(descriptor)


def _close(handle: Handle) -> None:
    descriptor, handle.descriptor = handle.descriptor, -1
    os.close(descriptor)
