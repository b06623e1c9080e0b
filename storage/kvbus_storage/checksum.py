"""CRC32C checksums. This is the only module that calls google-crc32c, which has no type annotations.

Source: RFC 3720, appendix B.4.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import google_crc32c

extend = cast("Callable[[int, bytes], int]", google_crc32c.extend)  # pyright: ignore[reportUnknownMemberType]
"""Return the CRC32C of ``a + b``, given the CRC32C of ``a`` and the bytes ``b``.

``b`` must not be a memoryview. The CRC32C of empty input is 0.
"""
