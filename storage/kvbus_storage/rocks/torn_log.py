"""Detection of a torn final record in RocksDB's write-ahead log, as opposed to earlier corruption.

RocksDB discards the final record only if it is truncated. However, a power failure can also persist the last sectors of
a record without its first sectors. RocksDB reports that case as corruption, so this module recognises it.

The log is a sequence of 32 KiB blocks that contain whole records or fragments. A record or fragment has a masked
CRC-32C, a length, a type and the payload.

Source: RocksDB's wiki, "Write Ahead Log File Format"; ``db/log_format.h``.
"""

from __future__ import annotations

import re
from pathlib import Path

from kvbus_storage.checksum import extend

_BLOCK_BYTES = 1 << 15
_HEADER_BYTES = 7
_LEAST_BATCH_BYTES = 12
_WHOLE, _FIRST, _LAST = 1, 2, 4
_BEGINNING = re.compile(rb"[\x01\x02]")
_MASK_DELTA = 0xA282EAD8


def ends_torn(folder: Path) -> bool:
    """Return True if the logs in ``folder`` have a corrupt record, and no other record follows that record."""
    logs = sorted(folder.glob("*.log"), key=lambda path: int(path.stem))
    is_damaged = False
    for log in logs:
        data = log.read_bytes()
        begin = 0
        if not is_damaged:
            place = _first_damage(data)
            if place is None:
                continue
            if _is_followed_by_data(data, place):
                return False
            is_damaged, begin = True, place + 1
        if _has_record_start(data, begin):
            return False
    return is_damaged


def _first_damage(data: bytes) -> int | None:
    place = 0
    while place + _HEADER_BYTES <= len(data):
        if _BLOCK_BYTES - place % _BLOCK_BYTES < _HEADER_BYTES:
            place += _BLOCK_BYTES - place % _BLOCK_BYTES
            continue
        if not _is_record(data, place):
            return place if any(data[place:]) else None
        place += _HEADER_BYTES + _length(data, place)
    return None


def _is_followed_by_data(data: bytes, place: int) -> bool:
    """Return whether the corrupt record at ``place`` is followed by more data, judging by its header."""
    end = place + _HEADER_BYTES + _length(data, place)
    return data[place + _HEADER_BYTES - 1] in (_WHOLE, _LAST) and any(data[end:])


def _has_record_start(data: bytes, start: int) -> bool:
    """Return whether a whole record or a first fragment begins at or after ``start``."""
    for found in _BEGINNING.finditer(data, start + _HEADER_BYTES - 1):
        place = found.start() - _HEADER_BYTES + 1
        end = place % _BLOCK_BYTES + _HEADER_BYTES + _length(data, place)
        is_filled = end == _BLOCK_BYTES if data[found.start()] == _FIRST else end <= _BLOCK_BYTES
        if is_filled and _length(data, place) >= _LEAST_BATCH_BYTES and _is_record(data, place):
            return True
    return False


def _length(data: bytes, place: int) -> int:
    return int.from_bytes(data[place + 4 : place + 6], "little")


def _is_record(data: bytes, place: int) -> bool:
    end = place + _HEADER_BYTES + _length(data, place)
    check = extend(0, data[place + _HEADER_BYTES - 1 : end])
    masked = ((check >> 15 | check << 17) + _MASK_DELTA) & 0xFFFFFFFF
    return end <= len(data) and masked == int.from_bytes(data[place : place + 4], "little")
