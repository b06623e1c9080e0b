"""Formatting of values, times and counts for the messages in verdicts."""

from collections.abc import Iterable
from itertools import islice

_MAX_LISTED = 6


def quoted(text: str | None) -> str:
    """Quote a value and escape its unprintable characters. Return ``nothing`` for None."""
    if text is None:
        return "nothing"
    return '"' + "".join(c if c.isprintable() else repr(c)[1:-1] for c in text) + '"'


def listed(texts: Iterable[str]) -> str:
    """Quote the first few values and append the number omitted. Return ``nothing`` if there are no values."""
    return shortened([quoted(text) for text in texts]) or "nothing"


def shortened(words: list[str]) -> str:
    """Join the first few words and append the number omitted."""
    more = f" and {len(words) - _MAX_LISTED:,} more" if len(words) > _MAX_LISTED else ""
    return ", ".join(words[:_MAX_LISTED]) + more


def details_of(lines: Iterable[str], count: int, limit: int) -> tuple[str, ...]:
    """Return the first ``limit`` of ``count`` lines, and the number omitted. The other lines are never generated."""
    first = tuple(islice(lines, limit))
    return (*first, f"and {count - limit:,} more") if count > limit else first


def seconds(moment: float) -> str:
    """Format seconds with microsecond precision and without trailing zeros."""
    text = f"{moment:.6f}".rstrip("0").rstrip(".")
    return "0" if text == "-0" else text


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, which is plural unless the count is 1."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
