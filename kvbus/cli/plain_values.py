"""A fast path for plainly valid argument values.

Typer converts every value with pydantic, and importing pydantic doubles the CPU time of a short command. Any value
that might be invalid still goes to Typer, so errors and their messages are Typer's own.
"""

import os
from collections.abc import Callable, Iterable
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

_MAX_DIGITS = 18


def convert_plain_values(params: Iterable[Any]) -> None:
    """Add the fast path to a command's options and arguments."""
    for param in params:
        # The method is not part of Typer's public API. A version without it only starts more slowly.
        if hasattr(param, "get_runtime_param"):
            param.get_runtime_param = partial(_Converter, param.get_runtime_param)


class _Converter:
    def __init__(self, typer_converter: Callable[[], Any]) -> None:
        self._typer_converter = typer_converter

    def coerce(self, value: object, param: Any, ctx: Any) -> object:
        if not param.multiple and param.nargs == 1:
            if value is None:
                return None
            described = param.type_descriptor
            if (plain := _plain_value(value, described.annotation, described.parameter_info)) is not None:
                return plain
        return self._typer_converter().coerce(value, param=param, ctx=ctx)


def _plain_value(value: object, kind: object, declared: Any) -> object:
    """Return ``value`` as a ``kind``, or None if Typer must decide. ``declared`` is the ``Option`` or ``Argument``."""
    if declared.parser is not None or not isinstance(value, str | int):
        return None
    text = str(value)
    if kind is str:
        return text
    if kind is int and text.isascii() and text.isdecimal() and len(text) <= _MAX_DIGITS:
        number = int(text)
        is_in_range = (declared.min is None or declared.min <= number) and (
            declared.max is None or number <= declared.max
        )
        return number if is_in_range else None
    if kind is Path and declared.file_okay and declared.dir_okay and declared.path_type is None:
        is_plain = not (declared.writable or declared.resolve_path) and "\0" not in text and os.access(text, os.R_OK)
        return Path(text) if is_plain else None
    if isinstance(kind, type) and issubclass(kind, StrEnum) and declared.case_sensitive:
        return next((choice for choice in kind if choice == text), None)
    return None
