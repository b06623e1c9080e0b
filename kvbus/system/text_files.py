"""Text files as people have them: UTF-8 or UTF-16, with a byte order mark or without, plain or compressed by gzip."""

from __future__ import annotations

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_BE, BOM_UTF32_LE
from gzip import GzipFile
from io import BufferedReader, StringIO, TextIOWrapper
from typing import IO, cast

from kvbus.errors import ConfigError

_GZIP = b"\x1f\x8b"
_ZIP = b"PK\x03\x04"
_HEAD_BYTES = 4


def decoded(content: bytes) -> str:
    r"""Return the text of a whole file, each line ended by ``\n``.

    Raises:
        UnicodeDecodeError: it is neither UTF-8 nor UTF-16.
    """
    return StringIO(content.decode(_encoding(content[:_HEAD_BYTES])), newline=None).read()


def opened_text(source: BufferedReader, encoding: str | None = None) -> TextIOWrapper:
    """Return the text of a file that may be too long for the memory; lines keep their ends.

    ``encoding`` is that of a file that does not begin as UTF-16 or with a byte order mark; None: UTF-8. A byte that is
    none in it becomes half a surrogate pair (``surrogateescape``), so that the lines around it are read.

    Raises:
        ConfigError: the file is no text; the message says what to do.
    """
    if source.peek(_HEAD_BYTES).startswith(_ZIP):
        raise ConfigError("it is a spreadsheet or a ZIP archive; save it as CSV, or unpack it")
    if source.peek(_HEAD_BYTES).startswith(_GZIP):
        source = BufferedReader(GzipFile(fileobj=source))
    found = _encoding(source.peek(_HEAD_BYTES)[:_HEAD_BYTES])
    encoding = encoding if encoding and found == "utf-8" else found
    return TextIOWrapper(cast("IO[bytes]", source), encoding, errors="surrogateescape", newline="")


def is_encoding(name: str) -> bool:
    """Say whether a text can be read with an encoding of this name."""
    try:
        b"a".decode(name, "replace")
    except (LookupError, ValueError):
        return False
    return True


def _encoding(head: bytes) -> str:
    if head.startswith(BOM_UTF8):
        return "utf-8-sig"
    if head in (BOM_UTF32_LE, BOM_UTF32_BE):
        return "utf-32"
    if head.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return "utf-16"
    # Text begins with a letter, a quote or a bracket: in UTF-16 that is one byte that is zero and one that is not.
    if len(head) > 1 and 0 in head[:2] and any(head[:2]):
        return "utf-16-le" if head[0] else "utf-16-be"
    return "utf-8"
