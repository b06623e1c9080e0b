"""Creation of log segment files, either from scratch or by recycling the zeroed file of a flushed segment.

A recycled file is called a *spare*, and can be prepared before its segment starts. A spare already has a durable
directory entry and allocated blocks. The file system therefore has no metadata to journal when the segment is started
or fsynced.

Source: FORMATS.md, "Segment header".
"""

import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from errno import EEXIST

from kvbus.errors import CorruptionError
from kvbus.ports.disk import AppendFile, Disk
from kvbus_storage.log.format import HEADER_BYTES, SegmentHeader, encode_header, segment_name

logger = logging.getLogger(__name__)

FILL_STEP_BYTES = 256 << 10
"""The number of zero bytes that are preallocated at a time in an fsynced segment.

Each step adds about 0.2 ms to one commit. Larger steps cause longer stalls.
"""


def begin_segment(disk: Disk, header: SegmentHeader, *, has_spare: bool, fill_step_bytes: int) -> AppendFile:
    """Create a segment's file, write its header, make both durable and return the file.

    ``has_spare`` is true if a zeroed file with the segment's name already exists durably.

    Raises:
        OSError: The segment was not created. If the disk was full, a later attempt may succeed.
    """
    file, sync = create_segment(disk, header, has_spare=has_spare, fill_step_bytes=fill_step_bytes)
    with _removed_on_error(disk, header, file):
        sync()
    return file


def create_segment(
    disk: Disk, header: SegmentHeader, *, has_spare: bool, fill_step_bytes: int
) -> tuple[AppendFile, Callable[[], None]]:
    """Create a segment like :func:`begin_segment`, but return the file with the function that makes it durable."""
    file, is_entry_durable = _next_file(disk, segment_name(header.segment), has_spare, fill_step_bytes)
    with _removed_on_error(disk, header, file):
        file.append(encode_header(header))

    def sync() -> None:
        file.sync()
        if not is_entry_durable:
            disk.sync_folder()

    return file, sync


@contextmanager
def _removed_on_error(disk: Disk, header: SegmentHeader, file: AppendFile) -> Generator[None]:
    try:
        yield
    except OSError:
        file.close()
        # Remove the file, because its partial header would make the next attempt fail even if the disk has space again.
        disk.remove(segment_name(header.segment))
        raise


def _next_file(disk: Disk, name: str, has_spare: bool, fill_step_bytes: int) -> tuple[AppendFile, bool]:
    """Open or create a segment's file. Return the file, and True if its directory entry is already durable."""
    try:
        if has_spare:
            with suppress(FileNotFoundError):
                return _reuse(disk, name, fill_step_bytes), True
        with suppress(FileExistsError):
            return disk.create(name, fill_step_bytes=fill_step_bytes), False
        # The file exists, so it is a spare that the worker has prepared but not reported yet.
        return _reuse(disk, name, fill_step_bytes), False
    except CorruptionError as error:
        logger.warning("replacing an unreadable spare segment file with a new one: %s", error)
        disk.remove(name)
        return disk.create(name, fill_step_bytes=fill_step_bytes), False


def _reuse(disk: Disk, name: str, fill_step_bytes: int) -> AppendFile:
    if disk.read(name, 0, HEADER_BYTES).strip(b"\0"):
        raise FileExistsError(EEXIST, "The spare segment file is not blank", name)
    return disk.reuse(name, fill_step_bytes=fill_step_bytes)
