"""The Disk interface: an engine's access to the file system. It is small, so that a fake can simulate crashes."""

import builtins
from typing import Protocol, runtime_checkable

BLANK_NAME = "blank.tmp"
"""The temporary name of a file while :meth:`Disk.blank` zeroes it. A leftover file can be deleted."""
NEW_CLUSTER_NAME = "NEW_CLUSTER"
"""The file that lets a node without data found a cluster. It lies on the volume, so it is missing when the data is."""
LARGE_APPEND_BYTES = 16 << 10
"""For larger appends, writing zeros ahead of the data costs more time than it saves in the fsyncs."""


class AppendFile(Protocol):
    """A file opened for appending."""

    @property
    def offset(self) -> int:
        """The number of bytes written so far, which is the offset of the next append."""
        ...

    def append(self, data: bytes) -> None:
        """Append bytes to the file, continuing after short writes.

        Args:
            data: The bytes to append.

        Raises:
            OSError: The disk is full or failing. Part of ``data`` may have been written.
        """
        ...

    def begin_sync(self) -> None:
        """Start writing the appended bytes to disk without waiting, which shortens the next :meth:`sync`.

        Raises:
            OSError: See :meth:`sync`. A later ``sync`` may not report the error again.
        """
        ...

    def sync(self) -> None:
        """Make all appended bytes durable (fdatasync).

        Raises:
            OSError: The kernel may have dropped the dirty pages. The caller must stop using this file.
        """
        ...

    def cut_back(self, offset: int) -> None:
        """Truncate the file durably, to recover from a failed append.

        Args:
            offset: The new length of the file.

        Raises:
            OSError: The contents after ``offset`` are unknown. The caller must stop using this file.
        """
        ...

    def close(self, *, keeps_fill: bool = False) -> None:
        """Close the file without syncing it.

        Args:
            keeps_fill: Whether to keep the preallocated zeros after the last byte, which saves time.
        """
        ...


class ReadFile(Protocol):
    """A file opened for reading. It must not be renamed or removed while it is open."""

    @property
    def size(self) -> int:
        """The size of the file in bytes when it was opened."""
        ...

    def read(self, offset: int, size: int) -> bytes:
        """Read a range of the file.

        Args:
            offset: The offset of the first byte.
            size: The number of bytes to read.

        Returns:
            The bytes. There are fewer than ``size`` at the end of the file.

        Raises:
            CorruptionError: The disk cannot read the bytes (EIO). This is treated like a checksum failure.
            OSError: The file cannot be read at the moment.
        """
        ...

    def close(self) -> None:
        """Close the file. Closing it again does nothing."""
        ...


class Folder(Protocol):
    """A read-only view of a data directory. Paths are relative to it and use ``/`` as the separator."""

    def list(self, folder: str = "") -> builtins.list[str]:
        """List the files in a directory.

        Args:
            folder: The directory. The default is the data directory itself.

        Returns:
            The sorted file names, or an empty list if the directory does not exist.
        """
        ...

    def read(self, path: str, offset: int = 0, size: int = -1) -> bytes:
        """Read a file or a range of it.

        Args:
            path: The file.
            offset: The offset of the first byte.
            size: The number of bytes to read, or -1 to read to the end.

        Returns:
            The bytes. There are fewer than ``size`` at the end of the file.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...

    def open(self, path: str) -> ReadFile:
        """Open a file for reading.

        Args:
            path: The file.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...


class Disk(Folder, Protocol):
    """A readable and writable data directory.

    A disk that is passed to a :class:`~kvbus.ports.worker.Worker` job must be picklable, and the unpickled copy must
    access the same files.
    """

    def create(self, path: str, *, fill_step_bytes: int = 0) -> AppendFile:
        """Create a file and any missing parent directories. Its name is durable after :meth:`sync_folder`.

        Args:
            path: The new file.
            fill_step_bytes: If not 0, the file is preallocated with zeros in steps of this size. An fsync is faster
                when it does not have to journal a new file size. After a crash, up to one step of zeros may follow the
                last byte. A disk may skip the steps that large appends reach.

        Returns:
            The file, open for appending.

        Raises:
            FileExistsError: The file exists.
        """
        ...

    def blank(self, path: str, target: str, *, size_bytes: int) -> None:
        """Overwrite a file with zeros durably, and then rename it so that it can be reused.

        The zeros are written in small pieces. The file is removed from ``path`` even if the operation fails. An
        interruption may leave it under ``BLANK_NAME``.

        Args:
            path: The file.
            target: The new name, which is durable after :meth:`sync_folder`.
            size_bytes: The number of zeros to keep, limited to the size of the file.

        Raises:
            FileNotFoundError: The file does not exist.
            FileExistsError: ``target`` exists and is left unchanged, or the file has another hard link.
            OSError: The disk is full or failing, or it does not support hard links.
        """
        ...

    def reuse(self, path: str, *, fill_step_bytes: int) -> AppendFile:
        """Open a file that :meth:`blank` has zeroed, for appending from offset 0.

        The file behaves like one from :meth:`create`, except that its whole length is already preallocated.

        Args:
            path: The file.
            fill_step_bytes: See :meth:`create`.

        Returns:
            The file, open for appending.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...

    def replace(self, path: str, data: bytes) -> None:
        """Replace a file atomically and durably: write a temporary file, fsync it, rename it and fsync the directory.

        A failed write leaves no temporary file.

        Args:
            path: The file.
            data: The new contents.
        """
        ...

    def sync(self, path: str) -> None:
        """Make a file's contents durable, including data that a killed process wrote but did not fsync.

        Call this before reading a file that an earlier process wrote. Data whose fsync had failed is written again. If
        the disk has no space for it, later reads return what a power failure would have left.

        Args:
            path: The file.

        Raises:
            FileNotFoundError: The file does not exist.
            OSError: See :meth:`AppendFile.sync`.
        """
        ...

    def sync_folder(self, folder: str = "") -> None:
        """Fsync a directory, which makes the creation and removal of its files durable.

        Args:
            folder: The directory. The default is the data directory itself.

        Raises:
            OSError: See :meth:`AppendFile.sync`.
        """
        ...

    def remove(self, path: str) -> None:
        """Remove a file.

        An interruption may leave part of the file. A power failure may bring the file back unless :meth:`sync_folder`
        was called.

        Args:
            path: The file. It must have no remaining readers.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...


class HeldDisk(Disk, Protocol):
    """A data directory to which this process has exclusive access."""

    def stamp(self) -> str:
        """Return an identifier that is stable until :meth:`restamp`. A copy of the directory has a different one."""
        ...

    def restamp(self) -> str:
        """Change the stamp and return the new one.

        Earlier copies of the directory then have an outdated stamp, so they are detected however they are restored.
        """
        ...


@runtime_checkable
class FolderDisk(Disk, Protocol):
    """A disk that is a real directory, so that an engine's library can open its files directly."""

    @property
    def root(self) -> str:
        """The folder's absolute path."""
        ...


@runtime_checkable
class MeasuredDisk(Protocol):
    """An optional extension of :class:`Disk`. Without it, an engine keeps no disk reserve."""

    def free_bytes(self) -> int | None:
        """Return the free space, or None if it is unknown."""
        ...
