"""Crash recovery: replay the commit log, and distinguish a torn tail from corruption.

The replay starts at the *base*, which is the oldest live segment. The memory engine stores the base's number in the
file ``log-base``, called the log base. A *torn tail* is a final write that a crash left incomplete.

Source: FORMATS.md, "Recovery".
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.core.types import Lsn
from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Disk
from kvbus_storage.format_error import FormatError, VersionError
from kvbus_storage.log.format import (
    BASE_NAME,
    HEADER_BYTES,
    Kind,
    LogRecord,
    SegmentHeader,
    decode_base,
    decode_header,
    find_proof_of_sync,
    may_hold_raft_records,
    segment_name,
    segment_number,
)
from kvbus_storage.log.reader import is_zero, read_records

logger = logging.getLogger(__name__)

_KINDS = frozenset(Kind)

Sink = Callable[[LogRecord, int], object]
"""A callback that recovery calls with each log record and its segment number, in log order.

SEAL records are skipped.

Raises:
    FormatError: The payload does not match the record type.
"""

BEHIND_TABLES = "the log has lost records that were synced before the newest tables were written"
_ADVICE = f"this version cannot repair a damaged log and leaves it as it is. {RECOVERY_ADVICE}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogTail:
    """The end position of a recovered log."""

    segment: int
    """The number of the newest segment, or 0 if there is none."""
    end: int
    """The offset at which the newest segment's records end, or 0 if there is no segment."""
    last_lsn: Lsn
    segment_sizes: Mapping[int, int]
    """Maps the number of each live segment to its size."""
    lost_votes: bool = False
    """Whether the discarded tail may have contained completely written Raft entries or votes."""

    @property
    def segment_count(self) -> int:
        return len(self.segment_sizes)

    @property
    def log_bytes(self) -> int:
        """The total size of all segments."""
        return sum(self.segment_sizes.values())


def recover_log(disk: Disk, base: int, sink: Sink) -> LogTail:
    """Pass every record from segment ``base`` onwards to ``sink`` in order, and return the end of the log.

    The only files that recovery deletes are those that FORMATS.md defines as leftovers.

    Raises:
        CorruptionError: Durable data is corrupt, missing or unreadable.
        ConfigError: A newer version of kvbus wrote the log.
    """
    try:
        return _recover(disk, base, sink)
    except CorruptionError as error:
        raise CorruptionError(f"{error.message}; {_ADVICE}", error.path, error.offset) from error


def _recover(disk: Disk, base: int, sink: Sink) -> LogTail:
    segments = _list_segments(disk, base)
    # An earlier process may have left records only in the page cache. Make them durable before they are read, because
    # the next segment's header will refer to them. A last segment without a header may be a spare for the one before.
    for segment in reversed(segments[-2:]):
        disk.sync(segment_name(segment))
        if _read_header(disk, segment) is not None:
            break
    headers = [_read_header(disk, segment) for segment in segments]
    # An invalid header in the base segment always means corruption rather than an interrupted creation, because a
    # segment becomes the base only after its header is complete.
    is_base = len(segments) == 1 and base > 1
    if headers and headers[-1] is None and not is_base and _was_being_created(disk, segments[-1]):
        logger.info("%s is an unused segment with no header and no records; removed", segment_name(segments[-1]))
        disk.remove(segment_name(segments.pop()))
        headers.pop()
    if not segments and base > 1:
        raise _corruption_error(base, 0, "the segment that the manifest or log-base names is missing")
    end, last_lsn, torn = 0, 0, b""
    sizes: dict[int, int] = {}
    for index, segment in enumerate(segments):
        header = _checked_header(headers[index], segment, base, end, last_lsn)
        next_header = headers[index + 1] if index + 1 < len(segments) else None
        known_end = next_header.previous_end if next_header is not None else None
        if index + 1 < len(segments) and known_end is None:
            raise _corruption_error(segments[index + 1], 0, "the segment's header fails its check")
        end, last_lsn, torn = _replay_segment(disk, segment, known_end, header.last_lsn, sink)
        sizes[segment] = end
    if segments:
        # A killed process may not have fsynced the last segment's directory entry.
        disk.sync_folder()
    return LogTail(
        segment=segments[-1] if segments else 0,
        end=end,
        last_lsn=Lsn(last_lsn),
        segment_sizes=sizes,
        lost_votes=may_hold_raft_records(torn, end, last_lsn),
    )


def read_base(disk: Disk) -> int:
    """Return the segment number in the log base, or 1 if there is no log base.

    Raises:
        CorruptionError: The log base is corrupt.
        ConfigError: A newer version of kvbus wrote the log base.
    """
    try:
        return decode_base(disk.read(BASE_NAME))
    except FileNotFoundError:
        return 1
    except FormatError as error:
        raise CorruptionError(f"the log base {error}; {_ADVICE}", BASE_NAME, 0) from error
    except VersionError as error:
        raise _version_error(BASE_NAME, error) from error


def _list_segments(disk: Disk, base: int) -> list[int]:
    numbers = sorted(number for name in disk.list() if (number := segment_number(name)) is not None)
    if numbers and numbers[0] < base:
        # Make the new base durable before removing older segments. The process that recorded the base may have been
        # killed before it fsynced the directory.
        disk.sync_folder()
    for number in [number for number in numbers if number < base]:
        logger.info("%s is a leftover of a rewritten log; removed", segment_name(number))
        disk.remove(segment_name(number))
    segments = [number for number in numbers if number >= base]
    for expected, number in enumerate(segments, start=base):
        if number != expected:
            raise _corruption_error(expected, 0, "the segment is missing")
    return segments


def _read_header(disk: Disk, segment: int) -> SegmentHeader | None:
    try:
        return decode_header(disk.read(segment_name(segment), 0, HEADER_BYTES))
    except FormatError:
        return None
    except VersionError as error:
        raise _version_error(segment_name(segment), error) from error


def _was_being_created(disk: Disk, segment: int) -> bool:
    with closing(disk.open(segment_name(segment))) as file:
        return is_zero(file, HEADER_BYTES)


def _checked_header(header: SegmentHeader | None, segment: int, base: int, end: int, last_lsn: int) -> SegmentHeader:
    if header is None:
        raise _corruption_error(segment, 0, "the segment's header fails its check")
    if header.segment != segment:
        raise _corruption_error(segment, 0, f"the header belongs to segment {header.segment}")
    is_rewritten_base = segment == base > 1
    if not is_rewritten_base and (header.previous_end, header.last_lsn) != (end, last_lsn):
        raise _corruption_error(
            segment, 0, f"the header continues LSN {header.last_lsn}, the log before it ends at {last_lsn}"
        )
    return header


def _replay_segment(
    disk: Disk, segment: int, known_end: int | None, last_lsn: int, sink: Sink
) -> tuple[int, int, bytes]:
    """Replay a segment, and return its end offset, the newest LSN and any discarded torn tail."""
    with closing(disk.open(segment_name(segment))) as file:
        end = HEADER_BYTES
        for record in read_records(file, segment, file.size if known_end is None else known_end):
            _replay_record(segment, record, last_lsn, sink)
            end, last_lsn = record.end, record.lsn
        if known_end is not None and end != known_end:
            raise _corruption_error(segment, end, "the record fails its check in a finished segment")
        torn = b""
        if known_end is None and not is_zero(file, end):
            torn = file.read(end, file.size - end)
            _check_tail(torn, segment, end)
        return end, last_lsn, torn


def _replay_record(segment: int, record: LogRecord, last_lsn: int, sink: Sink) -> None:
    if record.kind == Kind.SEAL:
        return
    if record.kind not in _KINDS:
        raise _version_error(segment_name(segment), f"has a record of kind {record.kind} at byte {record.offset}")
    if record.lsn != last_lsn + 1:
        raise _corruption_error(segment, record.offset, f"LSN {record.lsn} follows {last_lsn}")
    try:
        sink(record, segment)
    except FormatError as error:
        raise _corruption_error(segment, record.offset, str(error)) from error


def _check_tail(tail: bytes, segment: int, end: int) -> None:
    proof = find_proof_of_sync(tail, segment, end)
    if proof is not None:
        raise _corruption_error(
            segment, end, f"the record fails its check, and the one at byte {proof.offset} says it was durable"
        )
    logger.warning(
        "%s: dropped a torn tail of %d bytes at byte %d; the log has no evidence that it was ever durable",
        segment_name(segment),
        len(tail),
        end,
    )


def _corruption_error(segment: int, offset: int, problem: str) -> CorruptionError:
    return CorruptionError(problem, segment_name(segment), offset)


def _version_error(path: str, subject: object) -> ConfigError:
    return ConfigError(f"{path} {subject}: a newer kvbus wrote it; start that version")
