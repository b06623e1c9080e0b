"""The text form of a page's cursor, which needs no escaping in a URL."""

from base64 import b64decode, urlsafe_b64encode
from contextlib import suppress


def cursor_text(cursor: bytes) -> str:
    return urlsafe_b64encode(cursor).decode().rstrip("=")


def cursor_bytes(cursor: object) -> bytes:
    """Reverse :func:`cursor_text`. The result is empty if that function cannot have returned ``cursor``."""
    if isinstance(cursor, str):
        with suppress(ValueError):
            return b64decode(cursor + "=" * (-len(cursor) % 4), "-_", validate=True)
    return b""
