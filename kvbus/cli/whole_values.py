"""Values on a terminal, where JSON is indented and nothing is truncated."""

import json
import re
from collections.abc import Iterable
from itertools import pairwise

from kvbus.cli.output import say
from kvbus.system.byte_text import readable

_TOKEN = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[][{},:]|[^][{},:"\s]+')
_OPENING, _CLOSING = ("{", "["), ("}", "]")
_MAX_INDENTS = 32
"""Deeper levels are not indented further, because the output would grow with the square of the value's size."""


def value_lines(value: bytes) -> list[str]:
    """Return the lines of a value. Only a JSON object or array has several.

    Only white space changes. Parsing the JSON and writing it again would round numbers and drop repeated names.
    """
    try:
        text = value.decode()
        json.loads(text)
    except ValueError, RecursionError:
        return [readable(value)]
    tokens: list[str] = _TOKEN.findall(text)
    if tokens[0] not in _OPENING:
        return [readable(value)]
    lines, depth = [tokens[0]], 0
    for previous, token in pairwise(tokens):
        depth += (previous in _OPENING) - (token in _CLOSING)
        # An empty object or array stays on its line.
        if previous == "," or (previous in _OPENING) != (token in _CLOSING):
            lines.append("  " * min(depth, _MAX_INDENTS))
        lines[-1] += ": " if token == ":" else token
    return [readable(line.encode()) for line in lines]


def print_blocks(blocks: Iterable[tuple[str, Iterable[str]]]) -> None:
    """Print each heading, and the lines of its value below it."""
    for heading, lines in blocks:
        say("\n  ".join([heading, *lines]))
