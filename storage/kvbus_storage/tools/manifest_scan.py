"""A manifest reader that continues past corruption.

Source: FORMATS.md, "Manifest".
"""

from __future__ import annotations

from itertools import accumulate
from typing import NamedTuple

from kvbus.ports.engine_tools import Damage
from kvbus_storage.format_error import FormatError
from kvbus_storage.lsm.manifest import apply_all
from kvbus_storage.lsm.manifest_format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    VersionEdit,
    check_header,
    decode_edit,
    manifest_number,
    read_record,
)

_NUMBER = slice(16, 24)


class PlacedEdit(NamedTuple):
    """An edit with the offset and size of its record."""

    offset: int
    size_bytes: int
    edit: VersionEdit


class ManifestScan:
    """Reads a manifest and collects its edits and any corruption.

    ``edits`` lists the edits that recovery would apply, and ``strays`` lists the valid edits after a corrupt record.
    ``is_whole`` is true if recovery would accept the manifest. ``whole`` is the combined result of the edits, or None
    if they are inconsistent or there are none.

    Raises:
        VersionError: A newer version of kvbus wrote the manifest.
    """

    def __init__(self, data: bytes, name: str) -> None:
        self._data = data
        self.damage: list[Damage] = []
        self.notes: list[str] = []
        self.edits: list[PlacedEdit] = []
        self.strays: list[PlacedEdit] = []
        self.end = HEADER_BYTES
        self._check_header(name)
        self._read()
        self.is_whole = not self.damage
        self.whole = self._combine_edits()

    def _check_header(self, name: str) -> None:
        named = manifest_number(name)
        written = int.from_bytes(self._data[_NUMBER], "little")
        self.number = written if named is None else named
        try:
            check_header(self._data, written)
        except FormatError as error:
            self.damage.append(Damage(0, f"the manifest's header {error}"))
            return
        if self.number != written:
            self.damage.append(Damage(0, f"the manifest's header belongs to manifest {written}"))
        self.number = written

    def _read(self) -> None:
        while (placed := self._edit_at(self.end)) is not None:
            self.edits.append(placed)
            self.end += placed.size_bytes
        if not self.edits:
            self.damage.append(Damage(self.end, "the first record fails its check"))
        if self.end < len(self._data):
            self._check_tail()

    def _check_tail(self) -> None:
        offset, end = self.end + 1, self.end
        while offset < len(self._data):
            placed = self._edit_at(offset)
            if placed is None:
                offset += 1
                continue
            if offset != end and (self.edits or self.strays):
                self.damage.append(Damage(end, f"the record fails its check, and a valid one follows at byte {offset}"))
            self.strays.append(placed)
            offset = end = offset + placed.size_bytes
        if not self.strays and self.edits:
            tail_bytes = len(self._data) - self.end
            self.notes.append(f"a torn edit of {tail_bytes} bytes at byte {self.end}: recovery drops it")

    def _edit_at(self, offset: int) -> PlacedEdit | None:
        payload = read_record(self._data, self.number, offset)
        if payload is None:
            return None
        try:
            edit = decode_edit(payload)
        except FormatError as error:
            self.damage.append(Damage(offset, f"the record {error}"))
            edit = VersionEdit()
        return PlacedEdit(offset, RECORD_HEAD_BYTES + len(payload), edit)

    def _combine_edits(self) -> VersionEdit | None:
        edits = [placed.edit for placed in self.edits]
        if not edits:
            return None
        try:
            return apply_all(edits)
        except FormatError as error:
            self.damage.append(Damage(self._first_invalid_edit(edits), f"the edit {error}"))
            return None

    def _first_invalid_edit(self, edits: list[VersionEdit]) -> int:
        for placed, known in zip(self.edits, accumulate([edit] for edit in edits), strict=True):
            try:
                apply_all(known)
            except FormatError:
                return placed.offset
        return self.end
