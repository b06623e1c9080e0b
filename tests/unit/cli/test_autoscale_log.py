"""The log of ``kvbus autoscale`` on a full disk."""

import os
import sys
from contextlib import suppress

import pytest

from kvbus.cli.cluster.autoscale import write_line


def test_unwritable_log_does_not_stop_the_controller(monkeypatch: pytest.MonkeyPatch) -> None:
    full = os.fdopen(os.open("/dev/full", os.O_WRONLY), "w", encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", full)
    try:
        write_line("n4 was started")
    finally:
        with suppress(OSError):
            full.close()
