"""The manifest, which records the engine's live files as a log of atomic changes, called version edits.

Invariants:

- An edit is fsynced before any file that the edit makes obsolete is deleted.
- A new manifest is complete and fsynced, including its directory entry, before the previous manifest is deleted.
- The deletion of the previous manifest is durable before an edit is appended to the new manifest.

Source: FORMATS.md, "Manifest".
"""

import logging
from collections.abc import Iterable
from contextlib import suppress

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import AppendFile, Disk
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.format_error import FormatError, VersionError
from kvbus_storage.lsm.manifest_format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    VersionEdit,
    check_header,
    decode_edit,
    encode_edit,
    encode_header,
    encode_record,
    lost_edit_problem,
    manifest_name,
    manifest_number,
    markers,
    read_record,
)
from kvbus_storage.table.format import table_number

MISSING = "manifest-*"
"""The path that errors report for a missing manifest."""

logger = logging.getLogger(__name__)

_ADVICE = f"Without the manifest, the set of live tables is unknown. {RECOVERY_ADVICE}"


class Manifest:
    """A manifest that is open for appending. Use :func:`write_manifest` to create one."""

    def __init__(self, file: AppendFile, number: int) -> None:
        self._file = file
        self.number = number

    @property
    def size_bytes(self) -> int:
        return self._file.offset

    def append(self, edit: VersionEdit) -> None:
        """Append ``edit`` and fsync the file.

        Raises:
            OSError: The file's contents are unknown. The caller must not delete files or append further edits.
        """
        self.write(edit)
        self.sync()

    def write(self, edit: VersionEdit) -> None:
        """Append ``edit`` without an fsync. The caller must call :meth:`sync` before it appends another edit."""
        self._file.append(encode_record(self.number, self._file.offset, encode_edit(edit)))

    def sync(self) -> None:
        """Make the appended edit durable."""
        self._file.sync()

    def truncate(self, size_bytes: int) -> None:
        """Durably truncate the file to ``size_bytes`` after a failed append."""
        self._file.cut_back(size_bytes)

    def close(self) -> None:
        self._file.close()


def read_manifest(disk: Disk) -> tuple[int, list[VersionEdit]]:
    """Return the current manifest's number and edits, or 0 and an empty list if there is no manifest.

    Raises:
        CorruptionError: All manifests are corrupt, or there are tables but no manifest.
        ConfigError: A newer version of kvbus wrote the manifest.
    """
    names = disk.list()
    numbers = sorted(number for name in names if (number := manifest_number(name)) is not None)
    # An earlier process may have left its last edit only in the page cache, and recovery will act on that edit.
    for number in numbers:
        disk.sync(manifest_name(number))
    has_tables = any(table_number(name) is not None for name in names)
    if numbers == [1] and not has_tables and _was_being_created(disk):
        return 0, []
    errors: dict[str, CorruptionError] = {}
    for number in reversed(numbers):
        try:
            edits = _read_edits(disk, number)
        except CorruptionError as error:
            errors[manifest_name(number)] = error
            continue
        if errors:
            incomplete = ", ".join(errors)
            logger.warning("using %s; the process exited while writing %s", manifest_name(number), incomplete)
        return number, edits
    if errors:
        raise next(iter(errors.values()))
    if has_tables:
        raise CorruptionError(f"the manifest is missing, though there are tables. {_ADVICE}", MISSING, 0)
    return 0, []


def write_manifest(disk: Disk, number: int, state: VersionEdit) -> Manifest:
    """Create manifest ``number`` with ``state``, an edit that describes the full state.

    If a failed attempt has left a file with that number, the file is replaced.

    Raises:
        OSError: The disk is full or has failed. The previous manifest remains current.
    """
    name = manifest_name(number)
    if name in disk.list():
        disk.remove(name)
    file = disk.create(name)
    try:
        file.append(encode_header(number))
        manifest = Manifest(file, number)
        manifest.append(state)
    except BaseException as error:
        file.close()
        if isinstance(error, OSError) and is_out_of_space(error):
            with suppress(OSError):
                disk.remove(name)
        raise
    return manifest


def make_current(disk: Disk, number: int) -> None:
    """Make the complete manifest ``number`` current by deleting all others and their sync markers.

    Raises:
        OSError: The disk is full or has failed. Either this manifest or the previous one is current.
    """
    disk.sync_folder()
    others = [name for name in disk.list() if manifest_number(name) not in (None, number)]
    for name in (*others, *markers(disk.list())):
        disk.remove(name)
    disk.sync_folder()


def combine_edits(edits: Iterable[VersionEdit]) -> VersionEdit:
    """Combine ``edits`` into one edit that describes the state after applying them in order to an empty engine.

    Raises:
        FormatError: An edit removes a table that does not exist.
    """
    state = VersionEdit(base=1, flushed_lsn=0, guards=[])
    tables: dict[int, None] = {}
    for edit in edits:
        state.added += edit.added
        tables |= dict.fromkeys(added.meta.number for added in edit.added)
        for number in edit.removed:
            if number not in tables:
                raise FormatError(f"removes table {number}, which is not there")
            del tables[number]
        state.deleted_ranges += edit.deleted_ranges
        if edit.guards is not None:
            state.guards = edit.guards
        state.applied |= edit.applied
        if edit.base is not None:
            state.base, state.flushed_lsn = edit.base, edit.flushed_lsn
    # A table that moved to another level appears twice, and the later entry wins.
    latest = {added.meta.number: added for added in state.added}
    state.added = [latest[number] for number in latest if number in tables]
    state.deleted_ranges = [deletion for deletion in dict.fromkeys(state.deleted_ranges) if deletion[0] in tables]
    return state


def _was_being_created(disk: Disk) -> bool:
    """Return whether the first manifest has no complete edit, which means that no table has ever been live."""
    data = disk.read(manifest_name(1))
    try:
        check_header(data, 1)
    except VersionError:
        return False
    except FormatError:
        return True
    return read_record(data, 1, HEADER_BYTES) is None


def _read_edits(disk: Disk, number: int) -> list[VersionEdit]:
    name = manifest_name(number)
    data = disk.read(name)
    try:
        check_header(data, number)
    except FormatError as error:
        raise CorruptionError(f"the header {error}. {_ADVICE}", name, 0) from error
    except VersionError as error:
        raise ConfigError(f"{name} {error}: a newer kvbus wrote it; start that version") from error
    offset = HEADER_BYTES
    edits: list[VersionEdit] = []
    while (payload := read_record(data, number, offset)) is not None:
        try:
            edits.append(decode_edit(payload))
        except FormatError as error:
            raise CorruptionError(f"the record {error}. {_ADVICE}", name, offset) from error
        offset += RECORD_HEAD_BYTES + len(payload)
    if not edits:
        raise CorruptionError(f"the first record fails its check. {_ADVICE}", name, offset)
    if problem := lost_edit_problem(disk.list(), number, offset):
        raise CorruptionError(f"{problem}. {_ADVICE}", name, offset)
    if offset < len(data):
        _check_tail(data, number, offset)
    return edits


def _check_tail(data: bytes, number: int, offset: int) -> None:
    """Handle the invalid record at ``offset``.

    Raise ``CorruptionError`` if a valid record follows. Otherwise, treat the invalid record as a torn write and log a
    warning.
    """
    name = manifest_name(number)
    for after in range(offset + 1, len(data) - RECORD_HEAD_BYTES):
        if read_record(data, number, after) is not None:
            raise CorruptionError(f"the record fails its check, and a valid one follows. {_ADVICE}", name, offset)
    logger.warning("%s: dropped a torn edit of %d bytes at byte %d", name, len(data) - offset, offset)
