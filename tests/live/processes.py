"""The state, memory use and CPU time of real processes. The benchmarks use this module too."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

NODE_MIB = 2 * 256 + 150
"""Twice the default memory budget plus the overhead. Source: docs/operations/deploying.md."""
GATEWAY_MIB = 300
"""Source: docs/reference/gateway.md, "Memory"."""


class Process(NamedTuple):
    pid: int
    parent: int
    group: int


def running_processes() -> Iterator[Process]:
    """Yield the processes of this machine. A zombie does not count."""
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            state, parent, group = _stat(int(folder.name))[:3]
            if state not in b"ZX":
                yield Process(int(folder.name), int(parent), int(group))


def children(pid: int) -> list[int]:
    """Return the running children of a process, including adopted ones."""
    return [each.pid for each in running_processes() if each.parent == pid]


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie does not count."""
    return bool(command_line(pid))


def command_line(pid: int) -> bytes:
    """Return the arguments of a process, which are empty if it has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def status_bytes(pid: int, field: str = "RssAnon") -> int:
    """Return a size from the status of a process, or 0 if it has exited. The default is its anonymous memory."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_bytes().partition(f"{field}:".encode())[2].split()[0]) << 10
    return 0


def memory_bytes(pid: int, field: str = "RssAnon") -> int:
    """Return the sum of :func:`status_bytes` over a process and its descendants, such as a node's storage worker."""
    size = status_bytes(pid, field)
    # Samplers call this function often, so it does not read every process as children() does.
    with suppress(OSError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            size += sum(memory_bytes(int(child), field) for child in path.read_bytes().split())
    return size


def peak_mib(pid: int) -> int:
    """Return the sum of the peak resident memory of a running process and of its descendants."""
    assert is_alive(pid)
    return memory_bytes(pid, "VmHWM") >> 20


def cpu_seconds(*pids: int) -> float:
    """Return the total CPU time that running processes have used."""
    return sum(int(ticks) for pid in pids for ticks in _stat(pid)[11:13]) / os.sysconf("SC_CLK_TCK")


def _stat(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
