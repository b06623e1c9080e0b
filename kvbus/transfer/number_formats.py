"""Parsing of locale-specific numbers from spreadsheets, such as 60,000.00, 60.000,00, 60 000 and 60’000."""

from __future__ import annotations

import re

_SPACES = re.compile(r"(?<=\d)[ \u00a0\u2009\u202f'’\u066c](?=\d{3}(?!\d))")
"""Characters that can only be thousands separators."""
_AMBIGUOUS = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
_GROUPED = re.compile(r"\d{1,3}(?:([.,])\d{2,3}(?:\1\d{2,3})*)?(?<=\d{3})")


def plain_number(text: str) -> str:
    """Remove thousands separators and use a point as the decimal mark. Other text is returned unchanged.

    Raises:
        ValueError: The number is ambiguous. For example, 60.000 may mean 60 or 60000.
    """
    text = text.strip()
    if text.isdecimal():
        return text
    if _AMBIGUOUS.fullmatch(text):
        whole, thousands = re.split("[.,]", text)
        raise ValueError(f"{text} may be {whole} or {whole}{thousands}; write it without {text[len(whole)]!r}")
    number = _SPACES.sub("", text)
    marks = re.findall("[.,]", number)
    if not marks:
        return number
    if len(marks) > 1 and marks[-1] == marks[0]:
        # A decimal mark appears only once, so a repeated mark must be a thousands separator.
        return number.replace(marks[0], "") if _GROUPED.fullmatch(number) else text
    whole, decimals = number.rsplit(marks[-1], 1)
    if len(marks) > 1:
        if not _GROUPED.fullmatch(whole):
            return text
        whole = whole.replace(marks[0], "")
    return f"{whole}.{decimals}"
