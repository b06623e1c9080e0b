"""The text forms of keys and values, for JSON and for display."""

import re

# The C0 and C1 controls except tab and line feed, and the characters that change the direction of text.
_CONTROLS = r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"


def bytes_for_json(data: bytes) -> str | dict[str, str]:
    """Convert bytes for JSON output: a string if they are valid UTF-8, otherwise ``{"b64": …}``."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"b64": b64encode(data).decode()}


def readable(data: bytes) -> str:
    """Convert bytes for display: text with unprintable characters escaped, or hex if they are not UTF-8."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"0x{data.hex()}"
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def escape_controls(text: str) -> str:
    """Escape the characters that a terminal would act on instead of displaying them."""
    return text if text.isprintable() else re.sub(_CONTROLS, lambda match: repr(match[0])[1:-1], text)


def escape_json_controls(text: str) -> str:
    """Escape the same characters in serialized JSON, which keeps its meaning."""
    return text if text.isprintable() else re.sub(_CONTROLS, lambda match: f"\\u{ord(match[0]):04x}", text)
