"""A read-only log segment scanner that applies the recovery rules but continues past corruption.

Source: FORMATS.md, "Recovery".
"""

from collections.abc import Iterator

from kvbus.ports.disk import ReadFile
from kvbus.ports.engine_tools import Damage
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    RECORD_MAGIC,
    Kind,
    LogRecord,
    SegmentHeader,
    decode_header,
    read_record,
    record_bytes,
    segment_number,
)
from kvbus_storage.log.reader import is_zero, read_records
from kvbus_storage.tools.record_contents import Contents, contents_of

_WINDOW_BYTES = 1 << 16
_NUMBER = slice(16, 24)


class SegmentScan:
    """Reads a segment and collects its records and any corruption.

    ``known_end`` is this segment's end offset according to the next segment's header, or None for the last segment.
    ``damage`` and the other findings are complete only after :meth:`records` is exhausted.

    Raises:
        VersionError: A newer version of kvbus wrote the segment.
    """

    def __init__(self, file: ReadFile, name: str, known_end: int | None = None) -> None:
        self._file = file
        self._known_end = known_end
        self._limit = file.size if known_end is None else known_end
        self.damage: list[Damage] = []
        self.notes: list[str] = []
        self.header = self._read_header(name)
        self.end = HEADER_BYTES
        self.first_lsn: int | None = None
        self.last_lsn: int | None = None if self.header is None else self.header.last_lsn
        self.count = 0
        self.is_sealed = False
        self.ending = ""

    def records(self) -> Iterator[tuple[LogRecord, Contents | None]]:
        """Yield each record with its decoded contents, up to the first invalid record.

        The contents are None if the record's payload is malformed.
        """
        for record in read_records(self._file, self.number, self._limit):
            self.count += 1
            self._check_lsn(record)
            self.is_sealed = record.kind == Kind.SEAL
            self.end = record.end
            yield record, self.contents(record)
        self._find_ending()

    def contents(self, record: LogRecord) -> Contents | None:
        """Decode a record. If its payload is malformed, add a finding to ``damage`` and return None."""
        try:
            return contents_of(record)
        except FormatError as error:
            self.damage.append(Damage(record.offset, str(error)))
            return None

    def strays(self) -> Iterator[LogRecord]:
        """Yield any valid records that lie beyond the point at which :meth:`records` stopped."""
        offset = self.end + 1
        while True:
            record = self._record_at(offset)
            if record is None:
                magic_at = _find_magic(self._file, offset, self._limit)
                if magic_at is None:
                    return
                record = self._record_at(magic_at)
                if record is None:
                    offset = magic_at + 1
                    continue
            yield record
            offset = record.end

    def _read_header(self, name: str) -> SegmentHeader | None:
        data = self._file.read(0, HEADER_BYTES)
        number_in_name = segment_number(name)
        self.number = int.from_bytes(data[_NUMBER], "little") if number_in_name is None else number_in_name
        try:
            header = decode_header(data)
        except FormatError as error:
            self.damage.append(Damage(0, f"the segment's header {error}"))
            return None
        if header.segment != self.number:
            self.damage.append(Damage(0, f"the header belongs to segment {header.segment}"))
        self.number = header.segment
        return header

    def _check_lsn(self, record: LogRecord) -> None:
        if record.kind == Kind.SEAL:
            return
        if self.last_lsn is not None and record.lsn != self.last_lsn + 1:
            self.damage.append(Damage(record.offset, f"LSN {record.lsn} follows {self.last_lsn}"))
        self.last_lsn = record.lsn
        if self.first_lsn is None:
            self.first_lsn = record.lsn

    def _find_ending(self) -> None:
        seal = "with a seal" if self.is_sealed else "without a seal"
        if self._known_end is not None:
            self.ending = f"at byte {self.end}, {seal}"
            if self.end != self._known_end:
                self._damage_at_end("the record fails its check in a finished segment")
        elif self.end >= self._file.size:
            self.ending = f"at byte {self.end}, {seal}, at the end of the file"
        elif is_zero(self._file, self.end):
            self.ending = f"at byte {self.end}, {seal}; {self._file.size - self.end} bytes of zeros follow"
        else:
            self._check_tail(seal)

    def _check_tail(self, seal: str) -> None:
        proof = next((record for record in self.strays() if record.synced > self.end), None)
        if proof is not None:
            self._damage_at_end(f"the record fails its check, and the one at byte {proof.offset} says it was durable")
            return
        tail_bytes = self._file.size - self.end
        self.ending = f"at byte {self.end}, {seal}, in a torn tail of {tail_bytes} bytes"
        self.notes.append(
            f"a torn tail of {tail_bytes} bytes at byte {self.end}: the log has no evidence that it was ever durable, "
            "and recovery drops it"
        )

    def _damage_at_end(self, problem: str) -> None:
        self.ending = f"at byte {self.end}, at a damaged record"
        self.damage.append(Damage(self.end, problem))
        end: int | None = None
        for record in self.strays():
            if end is not None and record.offset != end:
                self.damage.append(Damage(end, f"no valid record up to byte {record.offset}"))
            end = record.end
        if end is not None and end < self._limit and not is_zero(self._file, end):
            self.damage.append(Damage(end, f"no valid record up to the end at byte {self._limit}"))

    def _record_at(self, offset: int) -> LogRecord | None:
        size = record_bytes(self._file.read(offset, RECORD_HEAD_BYTES), 0)
        if size is None or offset + size > self._limit:
            return None
        return read_record(self._file.read(offset, size), self.number, offset, offset)


def _find_magic(file: ReadFile, offset: int, limit: int) -> int | None:
    while offset < limit:
        window = file.read(offset, min(_WINDOW_BYTES, limit - offset))
        at = window.find(RECORD_MAGIC)
        if at >= 0:
            return offset + at
        if len(window) < len(RECORD_MAGIC):
            return None
        offset += len(window) - len(RECORD_MAGIC) + 1
    return None
