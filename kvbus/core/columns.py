"""The columnar encoding of byte strings that peer frames and the commit log share.

A column is ``count u32 | length u32 × count | bytes``, little-endian. The length ``0xFFFFFFFF`` marks an absent item.
Batches carry columns instead of one map per operation, so a batch is encoded once for all peers and the log.
Source: FORMATS.md, "Columns".
"""

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct, iter_unpack, pack, unpack_from
from struct import error as struct_error
from typing import cast

ABSENT = 0xFFFFFFFF
_COUNT = Struct("<I")
_COUNT_BYTES = _COUNT.size
_FEW = 16
# A column usually has one item when the client does not batch its operations.
_ONE_HEAD = Struct("<II")
_ONE_HEAD_BYTES = _ONE_HEAD.size
_ABSENT_LENGTH = pack("<I", ABSENT)


class ColumnError(ValueError):
    """The bytes are not a valid column."""


def pack_column(items: Sequence[bytes | None]) -> bytes:
    """Encode ``items`` as a column. An item may be absent (``None``) or empty."""
    count = len(items)
    if count == 1 and (only := items[0]) is not None:
        return _ONE_HEAD.pack(1, len(only)) + only
    absent = items.count(None)
    if absent == count > 0:
        return pack("<I", count) + _ABSENT_LENGTH * count
    if absent:
        lengths = [ABSENT if item is None else len(item) for item in items]
        return pack(f"<{count + 1}I", count, *lengths) + b"".join([item for item in items if item is not None])
    return pack_full_column(cast("Sequence[bytes]", items))


def pack_full_column(items: Sequence[bytes], prefix: bytes = b"") -> bytes:
    """Encode a column that has no absent items. It follows ``prefix``, so that large items are copied only once."""
    count = len(items)
    if count == 1:
        return prefix + _ONE_HEAD.pack(1, len(items[0])) + items[0]
    return b"".join([prefix, _u32_layout(count + 1).pack(count, *map(len, items)), *items])


def unpack_column(data: bytes, offset: int = 0) -> tuple[list[bytes | None], int]:
    """Decode the column that starts at ``offset``, and return its items and the offset after it.

    Raises:
        ColumnError: The column is truncated.
    """
    if (start := offset + _ONE_HEAD_BYTES) <= (size := len(data)):
        count, length = _ONE_HEAD.unpack_from(data, offset)
        if count == 1 and (end := start + length) <= size:
            return [data[start:end]], end
    lengths, start = _unpack_lengths(data, offset)
    if absent := lengths.count(ABSENT):
        return ([None] * absent, start) if absent == len(lengths) else _unpack_sparse(data, lengths, start)
    items, end = _unpack_present(data, lengths, start)
    return [*items], end


def unpack_full_column(data: bytes, offset: int = 0) -> tuple[list[bytes], int]:
    """Decode a column that must have no absent items, and return its items and the offset after it.

    Raises:
        ColumnError: The column is truncated, or an item is absent.
    """
    if (start := offset + _ONE_HEAD_BYTES) <= (size := len(data)):
        count, length = _ONE_HEAD.unpack_from(data, offset)
        if count == 1 and (end := start + length) <= size:
            return [data[start:end]], end
    lengths, start = _unpack_lengths(data, offset)
    if ABSENT in lengths:
        raise ColumnError(f"column at {offset} has an absent item")
    return _unpack_present(data, lengths, start)


def count_items(data: bytes, offset: int = 0) -> int:
    """Return the number of items in the column that starts at ``offset``.

    Raises:
        ColumnError: The column's header is truncated.
    """
    if offset + _COUNT_BYTES > len(data):
        raise ColumnError(f"column head at {offset} is cut short")
    count: int = unpack_from("<I", data, offset)[0]
    return count


def _unpack_lengths(data: bytes, offset: int) -> tuple[tuple[int, ...], int]:
    try:
        (count,) = _COUNT.unpack_from(data, offset)
        start = offset + _COUNT_BYTES
        return _u32_layout(count).unpack_from(data, start), start + 4 * count
    except struct_error as error:
        raise ColumnError(f"column at {offset} is cut short") from error


def _unpack_present(data: bytes, lengths: tuple[int, ...], start: int) -> tuple[list[bytes], int]:
    count, end = len(lengths), start + sum(lengths)
    if end > len(data):
        raise ColumnError(f"column of {count} items at {start} is cut short")
    if count > _FEW and lengths[0] and lengths.count(lengths[0]) == count:
        return [item for (item,) in iter_unpack(f"{lengths[0]}s", data[start:end])], end
    return [data[start : (start := start + length)] for length in lengths], end


@lru_cache(maxsize=2048)
def _u32_layout(count: int) -> Struct:
    """Return a cached ``Struct`` for ``count`` u32 values.

    The ``struct`` module's own cache is too small, because it is cleared whenever it reaches 100 formats.
    """
    return Struct(f"<{count}I")


def _unpack_sparse(data: bytes, lengths: tuple[int, ...], start: int) -> tuple[list[bytes | None], int]:
    items: list[bytes | None] = []
    for length in lengths:
        if length == ABSENT:
            items.append(None)
            continue
        items.append(data[start : start + length])
        start += length
    if start > len(data):
        raise ColumnError("column is cut short")
    return items, start
