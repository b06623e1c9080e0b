"""Reads and replaces a nested member in the text of a JSON object.

Parsing and writing the whole object would round its long numbers, so all other characters stay as they are.
"""

import json
import re
from collections.abc import Sequence

type Path = Sequence[Sequence[str]]
"""The names that the member may have at each level. The first that exists counts, and a new member gets the last."""

_SEPARATORS = re.compile(r"[ \t\r\n:,]*")
_decode = json.JSONDecoder(parse_int=str).raw_decode


def member(text: str, path: Path) -> str | None:
    """Return the JSON of a member of the valid JSON ``text``, or None if there is no such member."""
    for names in path:
        if (span := _span(text, names)) is None:
            return None
        text = text[span]
    return text


def with_member(text: str, path: Path, value: str, template: str) -> str:
    """Set a member of the valid JSON ``text`` to the JSON ``value``, unless the path leads through no object.

    An object on the path that is missing or null starts as the one in ``template``, if that has it, or else empty.
    """
    if not path:
        return value
    if not _is_object(text):
        return text
    names, span = path[0], _span(text, path[0])
    template = member(template, [names[-1:]]) or "{}"
    inner = with_member(template if span is None or text[span] == "null" else text[span], path[1:], value, template)
    if span is not None:
        return text[: span.start] + inner + text[span.stop :]
    head, brace, tail = text.rpartition("}")
    comma = "" if head.strip() == "{" else ","
    return f"{head}{comma}{json.dumps(names[-1])}:{inner}{brace}{tail}"


def _is_object(text: str) -> bool:
    return text.lstrip().startswith("{")


def _span(text: str, names: Sequence[str]) -> slice[int, int] | None:
    """Locate the value of the first name that exists. If a name is repeated, parsers take its last value."""
    if not _is_object(text):
        return None
    spans: dict[str, slice[int, int]] = {}
    end = text.index("{") + 1
    while text[start := _next_token(text, end)] != "}":
        name, end = _decode(text, start)
        _, end = _decode(text, start := _next_token(text, end))
        spans[name] = slice(start, end)
    return next((spans[name] for name in names if name in spans), None)


def _next_token(text: str, at: int) -> int:
    match = _SEPARATORS.match(text, at)
    assert match is not None, "the pattern matches an empty text"
    return match.end()
