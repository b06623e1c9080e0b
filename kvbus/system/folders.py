"""Creates and fsyncs directories and their files, so that they survive a power failure."""

from __future__ import annotations

import os
import sys
from errno import EINVAL, ENOTSUP, ENOTTY
from pathlib import Path


def make_folder(folder: Path) -> None:
    """Create ``folder`` and its missing parents, and fsync the parent of each new directory."""
    if folder.is_dir():
        return
    make_folder(folder.parent)
    folder.mkdir(exist_ok=True)
    sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Make the creation, renaming and removal of the files in ``folder`` durable, except on Windows."""
    if sys.platform == "win32":
        # Windows cannot open a directory as a file.
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def sync_file(path: Path) -> None:
    """Make the contents of a file durable."""
    with path.open("rb") as file:
        sync_descriptor(file.fileno())


def sync_descriptor(descriptor: int) -> None:
    """Make an open file or directory durable. On macOS, a plain fsync would leave the data in the drive's cache."""
    if sys.platform == "win32":
        os.fsync(descriptor)
        return
    import fcntl

    if full_fsync := getattr(fcntl, "F_FULLFSYNC", 0):
        try:
            fcntl.fcntl(descriptor, full_fsync)
        except OSError as error:
            # Some file systems support only the plain fsync.
            if error.errno not in (EINVAL, ENOTSUP, ENOTTY):
                raise
        else:
            return
    os.fsync(descriptor)
