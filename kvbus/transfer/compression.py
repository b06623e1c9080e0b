"""Compressed files. Their first bytes select the format for reading, and their suffix selects it for writing.

A format's module is imported only for a file that needs it, because Python can be built without some of them.
"""

from __future__ import annotations

import re
from importlib import import_module
from io import BufferedIOBase, BufferedReader, RawIOBase
from pathlib import PurePath
from typing import IO, TYPE_CHECKING, NamedTuple, cast

from kvbus.errors import ConfigError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_HEAD_BYTES = 10
_GZIP_LEVEL = 6
_UNSUPPORTED = {
    b"PK\x03\x04": "it is a spreadsheet or a ZIP archive; save it as CSV, or unpack it",
    b"7z\xbc\xaf\x27\x1c": "it is a 7-Zip archive; unpack it",
    b"\x04\x22\x4d\x18": "it is compressed with LZ4; unpack it with lz4 -d",
}


class _Format(NamedTuple):
    """A module of the standard library, and a regular expression for the first bytes of its files."""

    module: str
    signature: bytes


_FORMATS = {
    ".gz": _Format("gzip", rb"\x1f\x8b"),
    # A table may begin with "BZh" too, so the mark of the first block or of the end must follow.
    ".bz2": _Format("bz2", rb"BZh[1-9](1AY&SY|\x17rE8P\x90)"),
    ".xz": _Format("lzma", rb"\xfd7zXZ\x00"),
    # pzstd begins with a skippable frame.
    ".zst": _Format("compression.zstd", rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"),
}


class _Content(RawIOBase):
    """The content of a compressed file. Each format has its own errors for corrupt data, which become ``OSError``."""

    def __init__(self, file: BufferedIOBase) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        try:
            return self._file.readinto1(buffer)
        except Exception as error:
            raise OSError(str(error)) from error


def decompressed(source: BufferedReader) -> BufferedReader:
    """Return the content of a file that may be compressed. Reading corrupt data raises ``OSError``.

    Raises:
        ConfigError: The file is an archive, or its beginning is corrupt.
    """
    head = source.peek(_HEAD_BYTES)
    for signature, advice in _UNSUPPORTED.items():
        if head.startswith(signature):
            raise ConfigError(advice)
    for module, signature in _FORMATS.values():
        if re.match(signature, head):
            content: BufferedReader = BufferedReader(_Content(import_module(module).open(source)))
            try:
                content.peek()
            except OSError as error:
                raise ConfigError(f"it cannot be decompressed ({error}); load an intact copy") from error
            return content
    return source


def is_compressed(path: PurePath) -> bool:
    """Return whether a file's name selects a compression."""
    return path.suffix.lower() in _FORMATS


def compressing(path: PurePath, file: IO[bytes]) -> IO[bytes]:
    """Return a stream that writes to ``file`` in the format that ``path`` selects. Closing it leaves ``file`` open."""
    module = import_module(_FORMATS[suffix := path.suffix.lower()].module)
    match suffix:
        case ".gz":
            # The header would otherwise have the name of the temporary file.
            stream = module.GzipFile("", "wb", _GZIP_LEVEL, file)
        case ".zst":
            stream = module.open(file, "wb", options={module.CompressionParameter.checksum_flag: 1})
        case _:
            stream = module.open(file, "wb")
    return cast("IO[bytes]", stream)
