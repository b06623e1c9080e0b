"""Names of files that are numbered: a prefix and at least eight digits. Source: FORMATS.md, the table of files."""

from __future__ import annotations

from re import compile as compile_pattern

_NUMBER = compile_pattern(r"[0-9]{8}|[1-9][0-9]{8,}")


class NumberedNames:
    """The names of one kind of file, ``prefix-00000001`` and so on."""

    def __init__(self, prefix: str) -> None:
        self._start = f"{prefix}-"

    def name(self, number: int) -> str:
        """Return the name of a number."""
        return f"{self._start}{number:08d}"

    def number(self, name: str) -> int | None:
        """Return the number in a name of this kind; None for any other name."""
        digits = name.removeprefix(self._start)
        return int(digits) if digits != name and _NUMBER.fullmatch(digits) else None
