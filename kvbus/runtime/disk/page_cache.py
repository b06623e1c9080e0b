"""Finds the pages of a file that the page cache holds and the disk lacks.

When an fsync fails, Linux marks the dirty pages as clean and keeps them. A later process reads them, and its own fsync
succeeds without storing them. Only a read that bypasses the cache shows the difference.
"""

import os
from collections.abc import Iterator
from errno import EIO

_PAGE_BYTES = 4096
_CHUNK_BYTES = 8 << 20
"""A multiple of the largest folio, because the kernel may keep a folio that is only partly in an evicted range."""


def evict(descriptor: int, offset: int, size: int) -> None:
    """Drop the clean pages in a range of a file from the cache, except on macOS. A size of 0 means all."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)


def evict_lost_pages(descriptor: int) -> Iterator[tuple[int, bytes]]:
    """Evict an fsynced file from the cache. Yield the offset and the bytes of each page that the disk lacks."""
    for offset in range(0, os.fstat(descriptor).st_size, _CHUNK_BYTES):
        cached = _read(descriptor, offset, _CHUNK_BYTES)
        evict(descriptor, offset, _CHUNK_BYTES)
        if cached != _read(descriptor, offset, _CHUNK_BYTES):
            for start in range(0, len(cached), _PAGE_BYTES):
                page = cached[start : start + _PAGE_BYTES]
                if page != _read(descriptor, offset + start, _PAGE_BYTES):
                    yield offset + start, page


def _read(descriptor: int, offset: int, size: int) -> bytes:
    """Return the bytes before the first unreadable sector of a range. The file's reader reports such a sector."""
    try:
        return os.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno != EIO:
            raise
        return b""
