"""A node's CPU usage and free disk space. The cluster needs another node when either one runs out."""

from __future__ import annotations

import os
from time import thread_time_ns


def resources(data_dir: str) -> dict[str, int]:
    """Return the CPU time of the calling thread and the free space on the file system of ``data_dir``.

    The units keep both values below 2^32, because JavaScript clients decode larger integers to a different type.
    """
    usage = {"loop_busy_ms_total": thread_time_ns() // 1_000_000}
    try:
        disk = os.statvfs(data_dir)
    except OSError:
        return usage
    return usage | {"disk_free_mib": disk.f_bavail * disk.f_frsize >> 20}
