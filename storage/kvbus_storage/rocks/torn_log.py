"""Detection of a torn final record in RocksDB's write-ahead log, as opposed to earlier corruption.

RocksDB discards the final record only if it is truncated. However, a power failure can also persist the last sectors of
a record without its first sectors. RocksDB reports that case as corruption, so this module recognises it.

The log is a sequence of 32 KiB blocks that contain whole records or fragments. A record or fragment has a masked
CRC-32C, a length, a type and the payload.

Source: RocksDB's wiki, "Write Ahead Log File Format"; ``db/log_format.h``.
"""

import re
from pathlib import Path

from kvbus_storage.checksum import extend

_BLOCK_BYTES = 1 << 15
_HEADER_BYTES = 7
_MIN_BATCH_BYTES = 12
_FULL, _FIRST, _LAST = 1, 2, 4
_RECORD_START = re.compile(rb"[\x01\x02]")
_MASK_DELTA = 0xA282EAD8


def ends_torn(folder: Path) -> bool:
    """Return True if the logs in ``folder`` have a corrupt record, and no other record follows that record."""
    logs = sorted(folder.glob("*.log"), key=lambda path: int(path.stem))
    is_corrupt = False
    for log in logs:
        data = log.read_bytes()
        begin = 0
        if not is_corrupt:
            offset = _first_corruption(data)
            if offset is None:
                continue
            if _is_followed_by_data(data, offset):
                return False
            is_corrupt, begin = True, offset + 1
        if _has_record_start(data, begin):
            return False
    return is_corrupt


def _first_corruption(data: bytes) -> int | None:
    offset = 0
    while offset + _HEADER_BYTES <= len(data):
        if _BLOCK_BYTES - offset % _BLOCK_BYTES < _HEADER_BYTES:
            offset += _BLOCK_BYTES - offset % _BLOCK_BYTES
            continue
        if not _is_record(data, offset):
            return offset if any(data[offset:]) else None
        offset += _HEADER_BYTES + _length(data, offset)
    return None


def _is_followed_by_data(data: bytes, offset: int) -> bool:
    """Return whether the corrupt record at ``offset`` is followed by more data, judging by its header."""
    end = offset + _HEADER_BYTES + _length(data, offset)
    return data[offset + _HEADER_BYTES - 1] in (_FULL, _LAST) and any(data[end:])


def _has_record_start(data: bytes, start: int) -> bool:
    """Return whether a whole record or a first fragment begins at or after ``start``."""
    for match in _RECORD_START.finditer(data, start + _HEADER_BYTES - 1):
        offset = match.start() - _HEADER_BYTES + 1
        end = offset % _BLOCK_BYTES + _HEADER_BYTES + _length(data, offset)
        fits_block = end == _BLOCK_BYTES if data[match.start()] == _FIRST else end <= _BLOCK_BYTES
        if fits_block and _length(data, offset) >= _MIN_BATCH_BYTES and _is_record(data, offset):
            return True
    return False


def _length(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset + 4 : offset + 6], "little")


def _is_record(data: bytes, offset: int) -> bool:
    end = offset + _HEADER_BYTES + _length(data, offset)
    crc = extend(0, data[offset + _HEADER_BYTES - 1 : end])
    masked = ((crc >> 15 | crc << 17) + _MASK_DELTA) & 0xFFFFFFFF
    return end <= len(data) and masked == int.from_bytes(data[offset : offset + 4], "little")
