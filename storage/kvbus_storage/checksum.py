"""CRC32C checksums. This is the only module that calls google-crc32c, which has no type annotations.

Source: RFC 3720, appendix B.4.
"""

import logging
import warnings
from collections.abc import Callable
from struct import Struct
from typing import cast

from kvbus_storage.format_error import FormatError, VersionError

# The library's own warning would put lines that are not JSON into the log, once for each process of a node.
with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
    import google_crc32c

extend = cast("Callable[[int, bytes], int]", google_crc32c.extend)  # pyright: ignore[reportUnknownMemberType]
"""Return the CRC32C of ``a + b``, given the CRC32C of ``a`` and the bytes ``b``.

``b`` must not be a memoryview. The CRC32C of empty input is 0.
"""


HEADER_PREFIX = Struct("<8sI")
"""The magic bytes and the checksum that precede the body of a header or a footer. A body starts with its version."""


def with_prefix(magic: bytes, body: bytes) -> bytes:
    """Return the header or the footer that has this ``body``."""
    return HEADER_PREFIX.pack(magic, extend(0, body)) + body


def checked_fields(data: bytes, magic: bytes, layout: Struct, version: int) -> list[int]:
    """Return the fields after the version in the header or the footer at the start of ``data``.

    Raises:
        FormatError: The bytes are truncated or fail their checksum.
        VersionError: A newer version of kvbus wrote them.
    """
    body = data[HEADER_PREFIX.size : HEADER_PREFIX.size + layout.size]
    if len(body) < layout.size:
        raise FormatError("is cut short")
    if not data.startswith(with_prefix(magic, body)):
        raise FormatError("fails its check")
    actual_version, *fields = layout.unpack(body)
    if actual_version != version:
        raise VersionError(f"has version {actual_version}")
    return fields


def warn_if_slow() -> None:
    """Log a warning if the checksums are computed in pure Python."""
    if google_crc32c.implementation != "c":
        logging.getLogger(__name__).warning(
            "google-crc32c lacks its C extension, so reads and writes cost many times the CPU time; its wheels need "
            "glibc, so use a system such as Debian instead of Alpine"
        )
