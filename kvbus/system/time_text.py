"""Formats Unix times for people, in the form that ``kvbus restore --until`` accepts."""

from datetime import UTC, datetime, timedelta

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def utc_text(unix_ms: int) -> str:
    """Return a time such as ``2026-12-25T14:05:30.000Z``."""
    return (_EPOCH + timedelta(milliseconds=unix_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def local_text(unix_ms: int) -> str:
    """Return a time in this machine's zone, such as ``2026-12-25T15:05:30.000+01:00``."""
    return (_EPOCH + timedelta(milliseconds=unix_ms)).astimezone().isoformat(timespec="milliseconds")
