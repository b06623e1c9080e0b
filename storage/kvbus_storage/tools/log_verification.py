"""Verification of a data directory's write-ahead log, segment by segment.

Source: FORMATS.md, "Recovery".
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from kvbus.errors import CorruptionError
from kvbus.ports.disk import Folder, ReadFile
from kvbus.ports.engine_tools import Damage, FileReport
from kvbus_storage.format_error import FormatError, VersionError
from kvbus_storage.log.format import HEADER_BYTES, SegmentHeader, decode_header, segment_name, segment_number
from kvbus_storage.log.reader import is_zero
from kvbus_storage.log.recovery import BEHIND_TABLES
from kvbus_storage.tools.reports import Findings, checked, counted, in_order, leftover, missing
from kvbus_storage.tools.segment_scan import SegmentScan

_KIND = "log"


class LogVerifier:
    """Verifies the log segments among the files ``names``.

    ``base`` is the number of the first segment that the log still needs. If it is None, the oldest segment is used.
    ``needed_lsn`` is the log sequence number that the log must reach, because a table depends on that record.
    """

    def __init__(self, folder: Folder, names: Sequence[str], base: int | None, needed_lsn: int) -> None:
        self._folder, self._needed_lsn = folder, needed_lsn
        numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
        self._base = base if base is not None else numbers[0] if numbers else 1
        self._obsolete = [number for number in numbers if number < self._base]
        self._live = [number for number in numbers if number >= self._base]
        # The previous segment's end offset and last log sequence number (LSN). It is None if that segment is corrupt or
        # unknown.
        self._previous: tuple[int, int] | None = (0, 0) if self._base == 1 else None

    def reports(self) -> Iterator[FileReport]:
        """Yield a report for each segment in order, including missing segments."""
        for number in self._obsolete:
            yield leftover(self._folder, segment_name(number), _KIND, f"the log starts at segment {self._base}")
        if not self._live:
            if self._base > 1 or self._needed_lsn:
                yield missing(segment_name(self._base), _KIND, "the log begins there")
            return
        last = self._live[-1]
        # A crash may have interrupted the creation of the last segment. That cannot apply to the base (the oldest
        # needed segment), whose header was complete before it became the base. Segment 1 is the exception, because it
        # is the base from the start.
        may_be_incomplete = last > self._base or (self._base == 1 and not self._needed_lsn)
        incomplete = last if may_be_incomplete and self._was_being_created(last) else None
        if incomplete is not None:
            last -= 1
        expected = self._base
        for number in (each for each in self._live if each <= last):
            if expected < number:
                self._previous = None
                yield _gap(expected, number - 1)
            yield self._segment(number, is_last=number == last)
            expected = number + 1
        if expected <= last:
            yield _gap(expected, last)
        if incomplete is not None:
            yield leftover(self._folder, segment_name(incomplete), _KIND, "it was being created: no header, no records")

    def _segment(self, number: int, *, is_last: bool) -> FileReport:
        previous, self._previous = self._previous, None

        def check(file: ReadFile) -> Findings:
            next_header = None if is_last else self._header(number + 1)
            scan = SegmentScan(file, segment_name(number), None if next_header is None else next_header.previous_end)
            self._check_header(scan, previous)
            for _ in scan.records():
                pass
            if not scan.damage and scan.last_lsn is not None:
                self._previous = scan.end, scan.last_lsn
                if is_last and scan.last_lsn < self._needed_lsn:
                    scan.damage.append(Damage(scan.end, BEHIND_TABLES))
            return Findings(_summary(scan), in_order(scan.damage), scan.notes)

        report = checked(self._folder, segment_name(number), _KIND, check)
        return replace(report, last_lsn=self._previous[1]) if is_last and self._previous else report

    def _check_header(self, scan: SegmentScan, previous: tuple[int, int] | None) -> None:
        header = scan.header
        if header is None or previous is None or (header.previous_end, header.last_lsn) == previous:
            return
        claimed = f"byte {header.previous_end} and LSN {header.last_lsn}"
        problem = f"the header continues {claimed}, the log before it ends at byte {previous[0]} and LSN {previous[1]}"
        scan.damage.append(Damage(0, problem))

    def _header(self, number: int) -> SegmentHeader | None:
        try:
            return decode_header(self._folder.read(segment_name(number), 0, HEADER_BYTES))
        except FormatError, VersionError, CorruptionError, OSError:
            # The error appears in the report for that segment.
            return None

    def _was_being_created(self, number: int) -> bool:
        try:
            file = self._folder.open(segment_name(number))
        except OSError:
            return False
        try:
            try:
                decode_header(file.read(0, HEADER_BYTES))
            except FormatError:
                return is_zero(file, HEADER_BYTES)
            return False
        except VersionError, CorruptionError, OSError:
            return False
        finally:
            file.close()


def _gap(first: int, last: int) -> FileReport:
    names = segment_name(first) if first == last else f"{segment_name(first)} to {segment_name(last)}"
    return missing(names, _KIND, "the log continues after it")


def _summary(scan: SegmentScan) -> str:
    lsns = "" if scan.first_lsn is None else f", LSN {scan.first_lsn} to {scan.last_lsn}"
    ending = "" if scan.damage else ", sealed" if scan.is_sealed else ", not sealed"
    return f"{counted(scan.count, 'record')}{lsns}{ending}"
