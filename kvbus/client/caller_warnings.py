"""Warnings that point at the application's line, however deep in kvbus they arise."""

from __future__ import annotations

from inspect import currentframe
from warnings import warn


def warn_caller(message: str) -> None:
    """Issue a ``UserWarning``. By default, Python shows it once for each line of the application that causes it."""
    frame, level = currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith("kvbus."):
        frame, level = frame.f_back, level + 1
    warn(message, stacklevel=level)
