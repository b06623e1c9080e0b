"""The text forms of keys and values, for JSON and for display."""

from __future__ import annotations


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
