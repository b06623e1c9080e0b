"""Block compression. This is the only module that calls lz4 and zstandard.

Source: FORMATS.md, "Block".
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Literal, cast

import zstandard
from lz4 import block as lz4_block  # type: ignore[import-untyped]

Compression = Literal["none", "lz4", "zstd"]

_ZSTD_LEVEL = 1
_MAX_COMPRESSED_RATIO = 7 / 8

_compress_lz4 = cast("Callable[[bytes], bytes]", lz4_block.compress)  # pyright: ignore[reportUnknownMemberType]
_decompress_lz4 = cast("Callable[[bytes], bytes]", lz4_block.decompress)  # pyright: ignore[reportUnknownMemberType]
_Lz4Error = cast("type[Exception]", lz4_block.LZ4BlockError)  # pyright: ignore[reportUnknownMemberType]
_compress_zstd = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_checksum=False).compress
_decompress_zstd = zstandard.ZstdDecompressor().decompress


class StoredAs(IntEnum):
    """The compression type of a stored block."""

    PLAIN = 0
    LZ4 = 1
    ZSTD = 2


def compress(data: bytes, compression: Compression) -> tuple[bytes, StoredAs]:
    """Return the bytes to store and their compression type. Compression is used only if it saves an eighth."""
    if compression == "none":
        return data, StoredAs.PLAIN
    if compression == "lz4":
        stored, stored_as = _compress_lz4(data), StoredAs.LZ4
    else:
        stored, stored_as = _compress_zstd(data), StoredAs.ZSTD
    return (stored, stored_as) if len(stored) < len(data) * _MAX_COMPRESSED_RATIO else (data, StoredAs.PLAIN)


def decompress(stored: bytes, stored_as: int) -> bytes:
    """Return the uncompressed block.

    Raises:
        ValueError: The compression type is unknown, or the bytes cannot be decompressed.
    """
    if stored_as == StoredAs.PLAIN:
        return stored
    try:
        if stored_as == StoredAs.LZ4:
            return _decompress_lz4(stored)
        if stored_as == StoredAs.ZSTD:
            return _decompress_zstd(stored)
    except (_Lz4Error, zstandard.ZstdError) as error:
        raise ValueError(f"the block cannot be decompressed: {error}") from error
    raise ValueError(f"the block has an unknown compression type: {stored_as}")
