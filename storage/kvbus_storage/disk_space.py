"""Detection of a full disk. A full disk makes an engine read-only, whereas any other disk error stops the engine."""

from contextlib import suppress
from errno import EDQUOT, EFBIG, EMFILE, ENFILE, ENOSPC

from kvbus.ports.disk import Disk, MeasuredDisk
from kvbus.store.disk_reserve import DiskReserve, reserve_bytes_for
from kvbus_storage.options import EngineOptions

_FULL = (ENOSPC, EDQUOT, EFBIG)
_NO_FILES = (EMFILE, ENFILE)

_FULL_MESSAGE = "the disk is full: free space on it, and writes will resume automatically; reads are still served"
_QUOTA_MESSAGE = (
    "the disk is full although the file system reports free space, so a quota is the likely cause: raise the quota, "
    "and writes will resume automatically; deletes and drops cannot free space until then; reads are still served"
)
_NO_FILES_MESSAGE = (
    "too many files are open: raise the limit (ulimit -n, LimitNOFILE), or close some, and writes will resume "
    "automatically; reads are still served"
)
_TOO_LARGE_MESSAGE = (
    "a file has reached the file size limit: raise the limit (ulimit -f, LimitFSIZE) and restart the node; "
    "reads are still served"
)
_PROBE_NAME = "space.tmp"
_PROBE_BYTES = 1 << 20


def is_out_of_space(error: OSError) -> bool:
    """Return whether ``error`` means that disk space or file descriptors are exhausted."""
    return error.errno in _FULL or error.errno in _NO_FILES


def is_disk_full(error: OSError) -> bool:
    """Return whether ``error`` means that the disk or the quota is full, so that deleting data would help."""
    return error.errno in (ENOSPC, EDQUOT)


def space_error_message(error: OSError, reserve: DiskReserve) -> str:
    """Return the error message for a client whose write was rejected because of ``error``."""
    if error.errno == EFBIG:
        return _TOO_LARGE_MESSAGE
    if error.errno in _NO_FILES:
        return _NO_FILES_MESSAGE
    is_quota = reserve.size_bytes and not reserve.is_low
    return _QUOTA_MESSAGE if is_quota else _FULL_MESSAGE


def fit_to_disk(options: EngineOptions, disk: Disk, stored_bytes: int) -> EngineOptions:
    """Return the options for an engine that is being opened and whose files have a size of ``stored_bytes``."""
    free_bytes = disk.free_bytes() if isinstance(disk, MeasuredDisk) else None
    return options if free_bytes is None else options.fitted(reserve_bytes_for(free_bytes, stored_bytes))


def has_space(disk: Disk, reserve_bytes: int = 0) -> bool:
    """Write a small probe file to check whether the disk has free space.

    The file takes at most a quarter of the reserve, because deletes and drops must resume with that much space.

    Raises:
        OSError: The disk failed.
    """
    try:
        file = disk.create(_PROBE_NAME)
    except FileExistsError:
        with suppress(OSError):
            disk.remove(_PROBE_NAME)
        return False
    except OSError as error:
        if is_out_of_space(error):
            return False
        raise
    try:
        file.append(bytes(min(_PROBE_BYTES, reserve_bytes // 4 or _PROBE_BYTES)))
    except OSError as error:
        if is_out_of_space(error):
            return False
        raise
    finally:
        file.close()
        with suppress(OSError):
            disk.remove(_PROBE_NAME)
    return True
