"""Log rewriting, which bounds the log's size by appending the live records again and deleting older segments.

Source: FORMATS.md, "Log base".
"""

import logging
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain
from time import monotonic

from kvbus.core.columns import pack_column
from kvbus.ports.disk import Disk
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import BASE_NAME, Kind, encode_base, segment_name
from kvbus_storage.log.recovery import LogTail
from kvbus_storage.options import EngineOptions

logger = logging.getLogger(__name__)

_BATCH_BYTES = 1 << 20


def rewrite_log(
    disk: Disk,
    tail: LogTail,
    live: Iterable[tuple[bytes, bytes]],
    others: Iterable[tuple[Kind, bytes]],
    *,
    options: EngineOptions,
) -> LogTail:
    """Replace the log that ends at ``tail`` with a shorter log, and return the end of the new log.

    The new log contains the keys and records in ``live``, followed by the log records in ``others``. If the disk is
    full, the old log is kept.

    Raises:
        OSError: The disk failed.
    """
    log = CommitLog(disk, replace(options, sync="none"), tail, clock=monotonic, on_sync=None)
    first = tail.segment + 1
    try:
        for kind, payload in chain(((Kind.RECORD, batch) for batch in _batches(live)), others):
            log.append([(kind, payload, None)])
            if log.segment_bytes >= options.segment_bytes:
                log.seal(requires_seal=True)
        log.seal(requires_seal=True)
    except OSError as error:
        if not is_out_of_space(error):
            raise
        logger.warning("the disk is too full to rewrite the log of %d bytes; it stays as it is", tail.log_bytes)
        log.release()
        _remove_from(disk, first, log.tail.segment + 1)
        return tail
    try:
        disk.replace(BASE_NAME, encode_base(first))
    except OSError as error:
        if not is_out_of_space(error):
            raise
        logger.warning(
            "the disk is too full to shorten the log of %d bytes; the next start tries again", log.tail.log_bytes
        )
        return log.tail
    for segment in range(tail.segment - tail.segment_count + 1, first):
        disk.remove(segment_name(segment))
    log.forget_segments_before(first)
    logger.info("rewrote the log: %d bytes became %d", tail.log_bytes, log.tail.log_bytes)
    return log.tail


def _batches(live: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
    keys: list[bytes] = []
    records: list[bytes] = []
    size = 0
    for key, record in live:
        keys.append(key)
        records.append(record)
        size += len(key) + len(record)
        if size >= _BATCH_BYTES:
            yield pack_column(keys) + pack_column(records)
            keys, records, size = [], [], 0
    # The last batch may be empty. It ensures that the new log has a segment even if there is no data.
    yield pack_column(keys) + pack_column(records)


def _remove_from(disk: Disk, first: int, last: int) -> None:
    """Delete segments newest first, so that a crash cannot leave a gap in the log."""
    for segment in range(last, first - 1, -1):
        try:
            disk.remove(segment_name(segment))
        except FileNotFoundError:
            continue
        disk.sync_folder()
