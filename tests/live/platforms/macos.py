"""A ``sitecustomize`` module that hides the facilities of Linux that macOS lacks."""

import ctypes
import os
import resource
import select
import sys
import sysconfig
import tempfile

_stat, _setrlimit, _symbol = os.stat, resource.setrlimit, ctypes.CDLL.__getitem__


def visible(path):
    if isinstance(path, str | bytes | os.PathLike) and os.fsdecode(path).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", path)
    return path


def setrlimit(kind, limits):
    if kind == resource.RLIMIT_AS or (kind == resource.RLIMIT_NOFILE and limits[0] > 10_240):
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(kind, limits)


def symbol(library, name):
    if name in ("close_range", "malloc_trim", "statx", "sync_file_range"):
        raise AttributeError(name)
    return _symbol(library, name)


if __name__ == "sitecustomize":
    # These two look for files of the real platform.
    sysconfig.get_config_vars()
    __import__("urllib.request")
    sys.platform = "darwin"
    sys.addaudithook(lambda event, arguments: event in ("open", "os.listdir", "os.scandir") and visible(arguments[0]))
    os.stat = lambda path, **options: _stat(visible(path), **options)
    resource.setrlimit, ctypes.CDLL.__getitem__ = setrlimit, symbol
    for hidden in dir(os):
        if hidden.startswith(("sched_", "posix_fa", "fdatasync", "pipe2", "eventfd", "pidfd", "memfd", "O_TMPFILE")):
            delattr(os, hidden)
    del select.epoll
    # These two were chosen when their modules were imported, and need the names that are now hidden.
    tempfile._O_TMPFILE_WORKS = False
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count
