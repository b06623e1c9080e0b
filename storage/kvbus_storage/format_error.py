"""Errors raised while decoding the on-disk formats."""

from __future__ import annotations

RECOVERY_ADVICE = "Start the node with an empty data directory so that the other nodes rebuild it, or restore a backup."
"""The advice in error messages about files that cannot be repaired."""


class FormatError(ValueError):
    """The bytes do not match the format in FORMATS.md."""


class VersionError(ValueError):
    """The bytes are intact, but a newer version of kvbus wrote them."""
