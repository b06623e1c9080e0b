"""The manifest's format: the header, records, version edits and sync markers. This module performs no I/O.

Source: FORMATS.md, "Manifest".
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from re import compile as compile_pattern
from struct import Struct
from struct import error as struct_error

from kvbus.core.columns import ColumnError, pack_column, unpack_full_column
from kvbus_storage.checksum import HEADER_PREFIX, checked_fields, extend, with_prefix
from kvbus_storage.file_names import NumberedNames
from kvbus_storage.format_error import FormatError
from kvbus_storage.table.writer import TableMeta

VERSION = 1
_MAGIC = b"KVBUSMAN"
_HEADER = Struct("<IQ")
_RECORD = Struct("<II")
_POSITION = Struct("<QQ")
_PAIR = Struct("<QQ")
_TABLE = Struct("<BQQQQQQQ")
_NUMBER = Struct("<Q")
_ADD, _REMOVE, _HIDE, _GUARDS, _LOG, _APPLIED = 1, 2, 3, 4, 5, 6

HEADER_BYTES = HEADER_PREFIX.size + _HEADER.size
RECORD_HEAD_BYTES = _RECORD.size

_MARKER = compile_pattern(r"synced-([0-9]+)-([0-9]+)")
_NAMES = NumberedNames("manifest")
manifest_name, manifest_number = _NAMES.name, _NAMES.number


@dataclass(frozen=True, slots=True)
class AddedTable:
    """A table that an edit adds. In level 0, a higher ``run`` is newer. In other levels, ``run`` is 0."""

    level: int
    run: int
    meta: TableMeta


@dataclass(slots=True, kw_only=True)
class VersionEdit:
    """A version edit, which is an atomic change to the engine's set of live files.

    ``deleted_ranges`` lists range deletions as ``(table, start, end)``. The following fields are None if they are
    unchanged:

    - ``base`` is the oldest live log segment.
    - ``flushed_lsn`` is the newest log sequence number (LSN) in the tables.
    - ``guards`` is the complete, sorted list of the keys at which tables are split.
    """

    added: list[AddedTable] = field(default_factory=list[AddedTable])
    removed: list[int] = field(default_factory=list[int])
    deleted_ranges: list[tuple[int, bytes, bytes]] = field(default_factory=list[tuple[int, bytes, bytes]])
    guards: list[bytes] | None = None
    base: int | None = None
    flushed_lsn: int | None = None
    applied: dict[int, int] = field(default_factory=dict[int, int])


def marker_name(manifest: int, end: int) -> str:
    """Return the name of the sync marker, an empty file that proves that a manifest was durable up to ``end``.

    The loss of most edits shows, because the files that they made obsolete are gone. A sorted load makes no file
    obsolete, so without the marker its lost edit would look like a torn write, and its tables like leftovers.
    """
    return f"synced-{manifest:08d}-{end}"


def markers(names: Iterable[str]) -> dict[str, tuple[int, int]]:
    """Map the markers among ``names`` to their manifest numbers and offsets."""
    return {name: (int(match[1]), int(match[2])) for name in names if (match := _MARKER.fullmatch(name))}


def lost_edit_problem(names: Iterable[str], manifest: int, end: int) -> str | None:
    """Describe the loss if a marker lies beyond ``end``, the offset at which the manifest's valid records end."""
    for name, position in markers(names).items():
        if position > (manifest, end):
            return f"an edit is corrupt or missing, although the file {name} shows that it was durable"
    return None


def encode_header(number: int) -> bytes:
    """Encode a manifest's header (24 bytes)."""
    return with_prefix(_MAGIC, _HEADER.pack(VERSION, number))


def check_header(data: bytes, number: int) -> None:
    """Validate the header at the start of ``data``.

    Raises:
        FormatError: The header is truncated, fails its checksum or belongs to another manifest.
        VersionError: A newer version of kvbus wrote the header.
    """
    (actual_number,) = checked_fields(data, _MAGIC, _HEADER, VERSION)
    if actual_number != number:
        raise FormatError(f"belongs to manifest {actual_number}")


def encode_record(number: int, offset: int, payload: bytes) -> bytes:
    """Encode the record at ``offset`` of manifest ``number``."""
    return _RECORD.pack(len(payload), _crc(number, offset, payload)) + payload


def read_record(data: bytes, number: int, offset: int) -> bytes | None:
    """Return the payload of the record at ``offset``, or None if there is no valid record."""
    body = offset + RECORD_HEAD_BYTES
    if body > len(data):
        return None
    length, crc = _RECORD.unpack_from(data, offset)
    if not length or body + length > len(data):
        return None
    payload = data[body : body + length]
    return payload if crc == _crc(number, offset, payload) else None


def encode_edit(edit: VersionEdit) -> bytes:
    parts: list[bytes] = []
    for added in edit.added:
        meta = added.meta
        parts += (
            bytes((_ADD,)),
            _TABLE.pack(
                added.level,
                added.run,
                meta.number,
                meta.size_bytes,
                meta.data_bytes,
                meta.entries,
                meta.tombstones,
                meta.lsn,
            ),
            pack_column([meta.first_key, meta.last_key]),
        )
    parts += [bytes((_REMOVE,)) + _NUMBER.pack(number) for number in edit.removed]
    parts += [bytes((_HIDE,)) + _NUMBER.pack(number) + pack_column([a, b]) for number, a, b in edit.deleted_ranges]
    if edit.guards is not None:
        parts.append(bytes((_GUARDS,)) + pack_column(edit.guards))
    if edit.base is not None and edit.flushed_lsn is not None:
        parts.append(bytes((_LOG,)) + _PAIR.pack(edit.base, edit.flushed_lsn))
    parts += [bytes((_APPLIED,)) + _PAIR.pack(group, index) for group, index in edit.applied.items()]
    return b"".join(parts)


def decode_edit(payload: bytes) -> VersionEdit:
    """Decode a version edit, or raise ``FormatError`` if it is malformed."""
    edit = VersionEdit()
    at = 0
    try:
        while at < len(payload):
            at = _decode_change(payload[at], payload, at + 1, edit)
    except (KeyError, ColumnError, struct_error, ValueError) as error:
        raise FormatError(f"is not an edit: {error!r}") from error
    return edit


def _decode_change(tag: int, payload: bytes, at: int, edit: VersionEdit) -> int:
    """Add the change whose fields start at ``at`` to ``edit``, and return the offset just past it."""
    if tag == _ADD:
        level, run, number, size_bytes, data_bytes, entries, tombstones, lsn = _TABLE.unpack_from(payload, at)
        (first_key, last_key), at = unpack_full_column(payload, at + _TABLE.size)
        meta = TableMeta(number, size_bytes, data_bytes, entries, tombstones, lsn, first_key, last_key)
        edit.added.append(AddedTable(level, run, meta))
    elif tag == _REMOVE:
        edit.removed += _NUMBER.unpack_from(payload, at)
        at += _NUMBER.size
    elif tag == _HIDE:
        (number,) = _NUMBER.unpack_from(payload, at)
        (start, end), at = unpack_full_column(payload, at + _NUMBER.size)
        edit.deleted_ranges.append((number, start, end))
    elif tag == _GUARDS:
        edit.guards, at = unpack_full_column(payload, at)
    elif tag == _LOG:
        edit.base, edit.flushed_lsn = _PAIR.unpack_from(payload, at)
        at += _PAIR.size
    elif tag == _APPLIED:
        group, index = _PAIR.unpack_from(payload, at)
        edit.applied[group] = index
        at += _PAIR.size
    else:
        raise KeyError(tag)
    return at


def _crc(number: int, offset: int, payload: bytes) -> int:
    return extend(extend(0, _POSITION.pack(number, offset)), payload)
