"""The process's limit on open files, which includes sockets."""

from __future__ import annotations

import resource
from contextlib import suppress

from kvbus.errors import ConfigError

MIN_OPEN_FILES = 256
_OTHER_FILES = 128
_MIN_READ_FILES, _MAX_READ_FILES = 8, 1 << 15


def max_read_files() -> int:
    """Return how many files may be open for reading while leaving descriptors for sockets, logs and other uses."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed < 0:
        return _MAX_READ_FILES
    return min(max((allowed - _OTHER_FILES) // 2, _MIN_READ_FILES), _MAX_READ_FILES)


def raise_open_files_limit() -> None:
    """Raise the soft limit to the hard limit. The engine keeps its tables open, and each client needs a socket.

    Raises:
        ConfigError: The limit is so low that ZeroMQ would abort the process.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports the hard limit as unlimited but rejects that value.
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= allowed < MIN_OPEN_FILES:
        raise ConfigError(
            f"a node may have only {allowed} files open, too few for its sockets and tables; allow at least "
            f"{MIN_OPEN_FILES}, preferably 4096 (ulimit -n, LimitNOFILE)"
        )
