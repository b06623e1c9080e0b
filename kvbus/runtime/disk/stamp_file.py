"""The stamp file, which distinguishes a data directory from its copies. Every start of the node recreates it.

``node.json`` records the stamp, which includes the file's inode number and birth time. Copying tools cannot set
these two values, whereas a change of owner or mode preserves both. Each kind of copy is detected as follows:

- In an ordinary copy, the stamp file has different values.
- A backup that is restored over the directory's own files brings back a ``node.json`` that records an older stamp.
- A copy made with hard links shares the stamp file with the original. The node therefore updates the old stamp
  file's modification time before removing the file. That time is part of the stamp, so the copy's stamp changes.

If the file system does not report birth times, the ctime is used instead. On such a file system, a ``chown`` of the
directory looks like a copy.
"""

import ctypes
import os
import struct
from contextlib import suppress

from kvbus.system.folders import open_descriptor, sync_descriptor

STAMP_NAME = "STAMP"

_AT_EMPTY_PATH, _STATX_BTIME = 0x1000, 0x800
_MASK, _BTIME = struct.Struct("=I"), struct.Struct("=qI")
_BTIME_OFFSET, _STATX_BYTES = 80, 256
_statx = getattr(ctypes.CDLL(None), "statx", None)


def stamp_of(path: str) -> str:
    """Return a string that identifies the file at ``path``.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    with open_descriptor(path, os.O_RDONLY) as descriptor:
        status = os.fstat(descriptor)
        created_ns = _birth_time_ns(descriptor) or status.st_ctime_ns
        return f"{status.st_ino:x}-{created_ns:x}-{status.st_mtime_ns:x}"


def recreate_stamp_file(path: str) -> None:
    """Replace the file at ``path`` with a new one. The new entry is durable after the directory's next fsync."""
    with suppress(FileNotFoundError):
        with open_descriptor(path, os.O_WRONLY) as descriptor:
            os.utime(descriptor)
            sync_descriptor(descriptor)
        os.unlink(path)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))


def _birth_time_ns(descriptor: int) -> int | None:
    """Read a file's birth time with statx(2). Return None outside Linux, or if the file system does not report it."""
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if _statx is None or _statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer) != 0:
        return None
    (mask,) = _MASK.unpack_from(buffer)
    seconds, nanoseconds = _BTIME.unpack_from(buffer, _BTIME_OFFSET)
    return seconds * 1_000_000_000 + nanoseconds if mask & _STATX_BTIME else None
