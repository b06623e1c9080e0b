"""Asynchronous writeback: start writing a file to disk without waiting for completion."""

import ctypes
import os
from collections.abc import Callable
from errno import EAGAIN, EINTR, EINVAL, ENOMEM, ENOSYS, EOPNOTSUPP, EPERM, ESPIPE

_WRITE = 2
"""``SYNC_FILE_RANGE_WRITE``: start writeback and do not wait."""
_HARMLESS = (EAGAIN, EINTR, EINVAL, ENOMEM, ENOSYS, EOPNOTSUPP, EPERM, ESPIPE)
"""Errors that can be ignored, because they mean that the call is unsupported or temporarily unavailable.

The later fsync then writes all of the data.
"""


def _load_sync_file_range() -> Callable[[int, int, int], None]:
    """Return a wrapper for sync_file_range(2), or a function that does nothing outside Linux."""
    sync_file_range = getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None)
    if sync_file_range is None:
        return lambda descriptor, offset, size: None
    sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)

    def begin(descriptor: int, offset: int, size: int) -> None:
        if sync_file_range(descriptor, offset, size, _WRITE) and (error := ctypes.get_errno()) not in _HARMLESS:
            raise OSError(error, os.strerror(error))

    return begin


start_writeback = _load_sync_file_range()
"""Start writeback of ``size`` bytes at ``offset`` in the file with the given descriptor.

The bytes are durable only after an fsync, but the early writeback makes that fsync faster.

Raises:
    OSError: The bytes may be lost, and a later fsync may not report the loss. For example, ext4 drops data for which it
        cannot allocate space.
"""
