"""The memory use of real processes, and its bounds."""

from __future__ import annotations

import re
from pathlib import Path

_RSS_ANON = re.compile(r"^RssAnon:\s+(\d+) kB$", re.MULTILINE)
NODE_MIB = 2 * 256 + 150
"""Twice the default memory budget plus the overhead. Source: docs/operations/deploying.md."""
GATEWAY_MIB = 300
"""Source: docs/reference/gateway.md, "Memory"."""


def rss_anon_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory, or 0 if it has exited."""
    try:
        found = _RSS_ANON.search(Path(f"/proc/{pid}/status").read_text(encoding="ascii"))
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return int(found[1]) << 10 if found else 0


def peak_mib(pid: int) -> int:
    """Return the sum of the peak resident memory of a process and of its children."""
    own = int(Path(f"/proc/{pid}/status").read_text(encoding="utf-8").partition("VmHWM:")[2].split()[0]) >> 10
    return own + sum(map(peak_mib, children(pid)))


def children(pid: int) -> list[int]:
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent = path.read_bytes().rpartition(b")")[2].split()[:2]
        except OSError:
            continue
        if int(parent) == pid and state != b"Z":
            found.append(int(path.parent.name))
    return found


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie does not count."""
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False
