"""The process's limit on open files, which includes sockets."""

import resource
from contextlib import suppress

from kvbus.errors import ConfigError

MIN_OPEN_FILES = 256
_MACOS_OPEN_MAX = 10_240
_OTHER_FILES = 128
_MIN_READ_FILES, _MAX_READ_FILES = 8, 1 << 15


def max_read_files() -> int:
    """Return how many files may be open for reading while leaving descriptors for sockets, logs and other uses."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft_limit < 0:
        return _MAX_READ_FILES
    return min(max((soft_limit - _OTHER_FILES) // 2, _MIN_READ_FILES), _MAX_READ_FILES)


def raise_open_files_limit() -> None:
    """Raise the soft limit to the hard limit. The engine keeps its tables open, and each client needs a socket.

    Raises:
        ConfigError: The limit is so low that ZeroMQ would abort the process.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports the hard limit as unlimited but rejects that value.
    for limit in (hard_limit, max(soft_limit, _MACOS_OPEN_MAX)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            break
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft_limit < MIN_OPEN_FILES:
        raise ConfigError(
            f"a node may have only {soft_limit} files open, too few for its sockets and tables; allow at least "
            f"{MIN_OPEN_FILES}, preferably 4096 (ulimit -n, LimitNOFILE)"
        )
