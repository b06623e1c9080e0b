"""The demo's data set: Python's Unicode character database, with one JSON record per named character."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Iterator

_LAST_CODE_POINT = 0x10FFFF
# These two blocks have generated names. They would add about 100,000 nearly identical records.
_BY_RULE = ("CJK UNIFIED IDEOGRAPH-", "HANGUL SYLLABLE ")


def records() -> Iterator[tuple[bytes, bytes]]:
    """Yield a key such as ``U+0041`` and a small JSON record for each individually named character."""
    for point in range(_LAST_CODE_POINT + 1):
        character = chr(point)
        name = unicodedata.name(character, "")
        if name and not name.startswith(_BY_RULE):
            yield f"U+{point:04X}".encode(), json.dumps(_fields(character, name), separators=(",", ":")).encode()


def _fields(character: str, name: str) -> dict[str, object]:
    fields: dict[str, object] = {"name": name, "category": unicodedata.category(character)}
    optional = {
        "bidirectional": unicodedata.bidirectional(character),
        "decomposition": unicodedata.decomposition(character),
        "combining": unicodedata.combining(character),
        "numeric": unicodedata.numeric(character, None),
        "upper": character.upper() if character.upper() != character else "",
    }
    fields.update((label, value) for label, value in optional.items() if value)
    return fields
