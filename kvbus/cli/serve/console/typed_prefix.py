"""The stored prefixes that a user may mean by the text in the console's search field.

The list shows the key ``device/{Acme%20Corp}#%d00000000000000000002#`` as ``device/ ("Acme Corp", 2)``. A user finds it
by typing the start of either form, or just ``device/Acme``.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from uuid import UUID

from kvbus.client.collection.keys import KeyFormat, Part

_LABEL = re.compile(r'(?:(?P<prefix>.+?) )??(?P<parts>[("].*)')
_PART = re.compile(
    r'(?:(?P<string>"(?:[^"\\]|\\.)*")|(?P<integer>-?[0-9]{1,20})|UUID\("(?P<uuid>[0-9a-f-]{36})"\))(?:, ?|\)|$)'
)
_SEPARATOR = re.compile("[/:]")


def stored_prefixes(typed: bytes) -> list[bytes]:
    """Return ``typed`` and the stored prefixes that it can stand for. None of them begins with an earlier one."""
    prefixes = [typed]
    for prefix, parts, start in _readings(typed.decode(errors="replace")):
        for hash_tag in (True, False) if parts or start else ():
            # The prefix may rule out a hash tag.
            with suppress(ValueError):
                stored = _encode(KeyFormat(prefix, hash_tag=hash_tag), parts, start)
                if not stored.startswith(tuple(prefixes)):
                    prefixes.append(stored)
    return prefixes


def _readings(text: str) -> Iterator[tuple[str, list[Part], str]]:
    """Yield a collection's prefix, the complete first parts of a key, and the start of a string that follows them."""
    if label := _LABEL.fullmatch(text):
        with suppress(ValueError):
            yield label["prefix"] or "", *_label_parts(label["parts"])
    ends = [separator.end() for separator in _SEPARATOR.finditer(text)]
    for end in dict.fromkeys(ends[:1] + ends[-1:] or [0]):
        prefix, rest = text[:end], text[end:].lstrip(" ")
        yield prefix, [], rest
        with suppress(ValueError):
            yield prefix, [int(rest) if rest.lstrip("-").isdecimal() else UUID(rest)], ""


def _label_parts(text: str) -> tuple[list[Part], str]:
    """Parse the start of a tuple or of a string, as :func:`kvbus.cli.key_parts.decoded_key` writes it."""
    if text.startswith('"'):
        return [], json.loads(text if _PART.fullmatch(text) else f'{text}"')
    parts: list[Part] = []
    at = 1
    while part := _PART.match(text, at):
        parts.append(UUID(part["uuid"]) if part["uuid"] else json.loads(part["string"] or part["integer"]))
        at = part.end()
    return parts, json.loads(f'{text[at:]}"') if text.startswith('"', at) else ""


def _encode(key_format: KeyFormat, parts: list[Part], start: str) -> bytes:
    if not start:
        return key_format.prefix_of(tuple(parts))
    # The string may continue, so its terminator and the end of its hash tag are left out.
    return key_format.prefix_of((*parts, start))[:-1].removesuffix(b"}")
