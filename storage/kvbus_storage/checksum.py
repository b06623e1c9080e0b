"""CRC32C checksums. This is the only module that calls google-crc32c, which has no type annotations.

Source: RFC 3720, appendix B.4.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable
from typing import cast

# The library's own warning would put lines that are not JSON into the log, once for each process of a node.
with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
    import google_crc32c

extend = cast("Callable[[int, bytes], int]", google_crc32c.extend)  # pyright: ignore[reportUnknownMemberType]
"""Return the CRC32C of ``a + b``, given the CRC32C of ``a`` and the bytes ``b``.

``b`` must not be a memoryview. The CRC32C of empty input is 0.
"""


def warn_if_slow() -> None:
    """Log a warning if the checksums are computed in pure Python."""
    if google_crc32c.implementation != "c":
        logging.getLogger(__name__).warning(
            "google-crc32c lacks its C extension, so reads and writes cost many times the CPU time; its wheels need "
            "glibc, so use a system such as Debian instead of Alpine"
        )
