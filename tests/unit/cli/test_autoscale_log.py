"""The log of ``kvbus autoscale`` on a disk that is full."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

import pytest

from kvbus.cli.cluster.autoscale import write_line


def test_a_log_that_cannot_be_written_ends_no_controller(monkeypatch: pytest.MonkeyPatch) -> None:
    full = os.fdopen(os.open("/dev/full", os.O_WRONLY), "w", encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", full)
    try:
        write_line("n4 was started")
    finally:
        with suppress(OSError):
            full.close()
