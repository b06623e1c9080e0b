"""Beginning to write a file out without waiting for the disk."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from errno import EAGAIN, EINTR, EINVAL, ENOMEM, ENOSYS, EOPNOTSUPP, EPERM, ESPIPE

_WRITE = 2
"""``SYNC_FILE_RANGE_WRITE``: begin, and wait for nothing."""
_HARMLESS = (EAGAIN, EINTR, EINVAL, ENOMEM, ENOSYS, EOPNOTSUPP, EPERM, ESPIPE)
"""Not now, or not here: the sync does all of it."""


def _find() -> Callable[[int, int, int], None]:
    """Return a call of sync_file_range(2), which only Linux has; elsewhere one that does nothing."""
    sync_file_range = getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None)
    if sync_file_range is None:
        return lambda descriptor, offset, size: None
    sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)

    def begin(descriptor: int, offset: int, size: int) -> None:
        if sync_file_range(descriptor, offset, size, _WRITE) and (error := ctypes.get_errno()) not in _HARMLESS:
            raise OSError(error, os.strerror(error))

    return begin


begin_to_write_out = _find()
"""Let the disk begin to write ``size`` bytes of a file from ``offset`` on, by its descriptor.

Only a sync makes them durable, and waits for less then.

Raises:
    OSError: the bytes may be lost, and a later sync may not tell: ext4 drops what it finds no place for.
"""
