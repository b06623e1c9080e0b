"""Numbered file names, which consist of a prefix and at least eight digits.

Source: FORMATS.md, the table of files.
"""

from re import compile as compile_pattern

_NUMBER = compile_pattern(r"[0-9]{8}|[1-9][0-9]{8,}")


class NumberedNames:
    """Formats and parses the names of one kind of file, such as ``prefix-00000001``."""

    def __init__(self, prefix: str) -> None:
        self._start = f"{prefix}-"

    def name(self, number: int) -> str:
        return f"{self._start}{number:08d}"

    def number(self, name: str) -> int | None:
        """Return the file number in ``name``, or None if the name is not of this kind."""
        digits = name.removeprefix(self._start)
        return int(digits) if digits != name and _NUMBER.fullmatch(digits) else None
