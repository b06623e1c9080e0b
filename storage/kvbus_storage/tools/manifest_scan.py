"""A manifest reader that continues past corruption.

Source: FORMATS.md, "Manifest".
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from kvbus.ports.engine_tools import Damage
from kvbus_storage.format_error import FormatError
from kvbus_storage.lsm.manifest import combine_edits
from kvbus_storage.lsm.manifest_format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    VersionEdit,
    check_header,
    decode_edit,
    lost_edit_problem,
    manifest_number,
    read_record,
)

_NUMBER = slice(16, 24)


class EditRecord(NamedTuple):
    """An edit with the offset and size of its record."""

    offset: int
    size_bytes: int
    edit: VersionEdit


class ManifestScan:
    """Reads a manifest and collects its edits and any corruption.

    ``edits`` lists the edits that recovery would apply, and ``strays`` lists the valid edits after a corrupt record.
    ``is_intact`` is true if recovery would accept the manifest. ``state`` is the combined result of the edits, or None
    if they are inconsistent or there are none. ``names`` lists the files of the manifest's directory.

    Raises:
        VersionError: A newer version of kvbus wrote the manifest.
    """

    def __init__(self, data: bytes, name: str, names: Sequence[str] = ()) -> None:
        self._data = data
        self.damage: list[Damage] = []
        self.notes: list[str] = []
        self.edits: list[EditRecord] = []
        self.strays: list[EditRecord] = []
        self.end = HEADER_BYTES
        self._check_header(name)
        self._read()
        if not self.damage and (problem := lost_edit_problem(names, self.number, self.end)):
            self.damage, self.notes = [Damage(self.end, problem)], []
        self.is_intact = not self.damage
        self.state = self._combine_edits()

    def _check_header(self, name: str) -> None:
        number_in_name = manifest_number(name)
        number_in_header = int.from_bytes(self._data[_NUMBER], "little")
        self.number = number_in_header if number_in_name is None else number_in_name
        try:
            check_header(self._data, number_in_header)
        except FormatError as error:
            self.damage.append(Damage(0, f"the manifest's header {error}"))
            return
        if self.number != number_in_header:
            self.damage.append(Damage(0, f"the manifest's header belongs to manifest {number_in_header}"))
        self.number = number_in_header

    def _read(self) -> None:
        while (record := self._edit_at(self.end)) is not None:
            self.edits.append(record)
            self.end += record.size_bytes
        if not self.edits:
            self.damage.append(Damage(self.end, "the first record fails its check"))
        if self.end < len(self._data):
            self._check_tail()

    def _check_tail(self) -> None:
        offset, end = self.end + 1, self.end
        while offset < len(self._data):
            record = self._edit_at(offset)
            if record is None:
                offset += 1
                continue
            if offset != end and (self.edits or self.strays):
                self.damage.append(Damage(end, f"the record fails its check, and a valid one follows at byte {offset}"))
            self.strays.append(record)
            offset = end = offset + record.size_bytes
        if not self.strays and self.edits:
            tail_bytes = len(self._data) - self.end
            self.notes.append(f"a torn edit of {tail_bytes} bytes at byte {self.end}: recovery drops it")

    def _edit_at(self, offset: int) -> EditRecord | None:
        payload = read_record(self._data, self.number, offset)
        if payload is None:
            return None
        try:
            edit = decode_edit(payload)
        except FormatError as error:
            self.damage.append(Damage(offset, f"the record {error}"))
            edit = VersionEdit()
        return EditRecord(offset, RECORD_HEAD_BYTES + len(payload), edit)

    def _combine_edits(self) -> VersionEdit | None:
        edits = [record.edit for record in self.edits]
        if not edits:
            return None
        try:
            return combine_edits(edits)
        except FormatError as error:
            self.damage.append(Damage(self._first_invalid_edit(edits), f"the edit {error}"))
            return None

    def _first_invalid_edit(self, edits: list[VersionEdit]) -> int:
        for record, prefix in zip(self.edits, accumulate([edit] for edit in edits), strict=True):
            try:
                combine_edits(prefix)
            except FormatError:
                return record.offset
        return self.end
