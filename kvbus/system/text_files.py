"""Reading of user-supplied text files: UTF-8 or UTF-16, with or without a byte order mark."""

from errno import EFBIG
from io import BufferedReader, StringIO, TextIOWrapper
from json import detect_encoding
from pathlib import Path
from typing import IO, cast

_HEAD_BYTES = 4
MAX_SETTINGS_BYTES = 4 << 20


def settings_text(path: Path) -> str:
    """Return the text of a configuration or credentials file, as :func:`decoded` does.

    Raises:
        OSError: The file cannot be read, or is too large for such a file.
        UnicodeError: The file is not text. The message says what to do.
    """
    with path.open("rb") as file:
        content = file.read(MAX_SETTINGS_BYTES + 1)
    if len(content) > MAX_SETTINGS_BYTES:
        raise OSError(EFBIG, f"it exceeds {MAX_SETTINGS_BYTES:,} bytes")
    return decoded(content)


def decoded(content: bytes) -> str:
    r"""Decode a whole file and normalize its line endings to ``\n``.

    Raises:
        UnicodeError: The file is neither UTF-8 nor UTF-16. The message says what to do.
    """
    try:
        return StringIO(content.decode(detect_encoding(content)), newline=None).read()
    except UnicodeDecodeError as error:
        raise UnicodeError(f"byte {error.start} is not valid UTF-8; save the file as UTF-8") from error


def opened_text(source: BufferedReader, encoding: str | None = None) -> TextIOWrapper:
    """Return a text stream for a file that may not fit in memory. Line endings are preserved.

    ``encoding`` applies if the file has no byte order mark and does not look like UTF-16. The default is UTF-8. An
    undecodable byte becomes a lone surrogate (``surrogateescape``), so that the other lines can still be read.
    """
    head = source.peek(_HEAD_BYTES)[:_HEAD_BYTES]
    # Zero bytes start a binary file, such as a snapshot of etcd, and not UTF-32. The caller names its format.
    detected = detect_encoding(head) if any(head) else "utf-8"
    encoding = encoding if encoding and detected == "utf-8" else detected
    return TextIOWrapper(cast("IO[bytes]", source), encoding, errors="surrogateescape", newline="")


def is_encoding(name: str) -> bool:
    """Return whether ``name`` is a text encoding that Python knows."""
    try:
        b"a".decode(name, "replace")
    except LookupError, ValueError:
        return False
    return True
