"""Formats Unix times for people, and parses the times that kvbus, ``date`` and git print."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_ISO = re.compile(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}(?:[T ](?P<clock>[0-9:.,]+)(?:Z|[+-][0-9:]+)?)?")
_SPAN_MS = {0: 86_400_000, 2: 3_600_000, 4: 60_000, 6: 1000}
"""Maps the number of digits after the date to the length of a day, an hour, a minute or a second."""
_FORMATS_WITH_NAMES = (
    "%a %b %d %H:%M:%S%z %Y",  # date
    "%a %b %d %I:%M:%S %p%z %Y",  # date in the locale en_US
    "%a %d %b %Y %I:%M:%S %p%z",  # the same on other systems
    "%a %d %b %H:%M:%S%z %Y",  # date in the locale en_GB
    "%a, %d %b %Y %H:%M:%S%z",  # date -R, and git log --date=rfc
    "%a %b %d %H:%M:%S %Y%z",  # git log
)
"""Each format needs an offset, because these are local times, and a name such as CST has several meanings."""
_ZONE = re.compile(r" (?:UTC|GMT|(?P<hours>[+-][0-9]{2}):?(?P<minutes>[0-9]{2})?)(?= |$)")


def utc_text(unix_ms: int) -> str:
    """Return a time such as ``2026-12-25T14:05:30.000Z``."""
    return (_EPOCH + timedelta(milliseconds=unix_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def local_text(unix_ms: int) -> str:
    """Return a time in this machine's zone, such as ``2026-12-25T15:05:30.000+01:00``."""
    return (_EPOCH + timedelta(milliseconds=unix_ms)).astimezone().isoformat(timespec="milliseconds")


def parse_period(text: str) -> tuple[int, int]:
    """Return the start and the length of the period that a time names, in milliseconds.

    A time in ISO 8601 is in UTC unless it has an offset.

    Raises:
        ValueError: The text is no time, or it is ambiguous.
        OverflowError: The time is out of range.
    """
    text = _ZONE.sub(lambda zone: f"{zone['hours'] or '+00'}{zone['minutes'] or '00'}", text.strip())
    if parts := _ISO.fullmatch(text):
        digits = sum(map(str.isdecimal, parts["clock"] or ""))
        return _unix_ms(datetime.fromisoformat(text)), _SPAN_MS.get(digits, 1)
    for each in _FORMATS_WITH_NAMES:
        with suppress(ValueError):
            return _unix_ms(datetime.strptime(text, each).astimezone(UTC)), 1000
    raise ValueError("the text is not a time")


def _unix_ms(time: datetime) -> int:
    return round(time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC).timestamp() * 1000)
