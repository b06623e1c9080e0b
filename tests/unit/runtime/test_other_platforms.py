"""The substitutes for facilities that macOS and Alpine lack."""

import errno
import fcntl
import os
import resource

import pytest

from kvbus.ports.engine import EngineSettings
from kvbus.runtime.open_files import raise_open_files_limit
from kvbus.sim.disk import MemoryDisk
from kvbus.system.folders import sync_folder
from kvbus_storage import MEMORY


def test_full_fsync_falls_back_only_if_it_is_unsupported(monkeypatch, tmp_path):
    calls, errors = [], [0, errno.ENOTSUP, errno.EIO]

    def control(descriptor, command):
        calls.append(command)
        if number := errors.pop(0):
            raise OSError(number, "failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("plain"))
    sync_folder(tmp_path)
    sync_folder(tmp_path)
    with pytest.raises(OSError, match="failed"):
        sync_folder(tmp_path)
    assert calls == [51, 51, "plain", 51]


def test_open_files_limit_is_raised_although_the_hard_limit_is_rejected(monkeypatch):
    limits = [256, resource.RLIM_INFINITY]

    def set_limits(kind, new):
        if new[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = new

    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    raise_open_files_limit()
    assert limits[0] == 10_240


@pytest.mark.parametrize("implementation", ["c", "python"])
def test_checksums_in_pure_python_cause_a_warning(implementation, monkeypatch, caplog):
    monkeypatch.setattr("google_crc32c.implementation", implementation)
    MEMORY(MemoryDisk(), EngineSettings(), worker=None, clock=float).close()
    assert ("glibc" in caplog.text) == (implementation == "python")
