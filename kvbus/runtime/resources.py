"""A node's CPU usage and free disk space. The cluster needs another node when either one runs out."""

import os
from functools import cache
from pathlib import Path
from time import thread_time_ns
from zlib import crc32


def resources(data_dir: str) -> dict[str, int]:
    """Return the CPU time of the calling thread and the free space on the file system of ``data_dir``.

    ``disk_id`` is equal for the nodes that share a file system. The units keep all values below 2^32, because
    JavaScript clients decode larger integers to a different type.
    """
    usage = {"loop_busy_ms_total": thread_time_ns() // 1_000_000}
    try:
        disk, device = os.statvfs(data_dir), os.stat(data_dir).st_dev
    except OSError:
        return usage
    disk_id = crc32(b"%b %d" % (_machine_id(), device))
    return usage | {"disk_free_mib": disk.f_bavail * disk.f_frsize >> 20, "disk_id": disk_id}


@cache
def _machine_id() -> bytes:
    """Identify the running kernel, which all containers of a machine share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return os.uname().nodename.encode()
