"""The export of a dump: scans become pages of records, which are encoded and written to a file atomically."""

import os
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import contextmanager, nullcontext, suppress
from itertools import islice
from pathlib import Path
from stat import S_IMODE, S_IRWXG
from time import time_ns
from typing import IO

from kvbus.client.replies import HoldsCollection, ScanEntry
from kvbus.system.byte_text import escape_json_controls
from kvbus.system.folders import durable_file
from kvbus.system.paths import exists, is_file
from kvbus.transfer.compression import compressing, is_compressed
from kvbus.transfer.csv_tables import table_rows
from kvbus.transfer.records import (
    COLLECTION_FIELDS,
    DUMP_FIELDS,
    DUMP_INFO,
    DUMPED_AT,
    FIELDS,
    KEYSPACE,
    Record,
    Version,
    record_line,
)

_PAGE_KEYS = 1000
_DESCRIPTORS = Path("/dev/fd")
_MAX_LINKS = 40


def record_pages(
    scans: Mapping[str, Iterator[ScanEntry]],
    selects: Callable[[bytes], bool],
    thread: Executor,
    names_keyspaces: bool,
    is_plain: bool,
    reached: Callable[[str, bytes], None],
) -> Iterator[list[Record]]:
    """Yield non-empty pages of the selected records. ``thread`` fetches the next page meanwhile.

    The keys are selected only after a page has been read, because all TTLs of a page share one time.
    """

    def fetch(entries: Iterator[ScanEntry]) -> tuple[int, list[ScanEntry]]:
        # The time is taken before the request, so that a slow reply does not postpone an expiry.
        return time_ns() // 1_000_000, list(islice(entries, _PAGE_KEYS))

    for keyspace, entries in scans.items():
        record_keyspace = keyspace if names_keyspaces else None
        dumped_from = None if names_keyspaces or is_plain else keyspace
        fetched_at_ms, page = fetch(entries)
        while page:
            following = thread.submit(fetch, entries)
            records: list[Record] = []
            for entry in (each for each in page if selects(each.key)):
                collection = entry.collection if isinstance(entry, HoldsCollection) else None
                ttls_ms = [entry.ttl_ms] if collection else entry.ttls_ms
                is_timed = not is_plain and ttls_ms.count(None) < len(ttls_ms)
                versions = tuple(map(Version, [collection] if collection else entry.values, ttls_ms))
                dumped_at_ms = fetched_at_ms if is_timed else None
                records.append(Record(entry.key, versions, record_keyspace, dumped_at_ms, None, dumped_from))
            if records:
                yield records
            reached(keyspace, page[-1].key)
            fetched_at_ms, page = following.result()


def output_format(
    path: Path | None, names_keyspaces: bool, is_plain: bool, has_typed: bool
) -> tuple[bytes, Callable[[Iterable[Record]], bytes]]:
    """Return the file header and the record encoder. The file name selects CSV or JSON lines."""
    if (path is None or str(path) == "-") and sys.stdout.isatty():
        return b"", lambda records: escape_json_controls(b"".join(map(record_line, records)).decode()).encode()
    if path is None or not (path.stem if is_compressed(path) else path.name).lower().endswith(".csv"):
        return b"", lambda records: b"".join(map(record_line, records))
    columns = ((KEYSPACE,) if names_keyspaces else ()) + FIELDS + (COLLECTION_FIELDS if has_typed else ())
    if not is_plain:
        columns += (DUMPED_AT, DUMP_INFO) if names_keyspaces else DUMP_FIELDS
    # Without a byte order mark, spreadsheets assume that the file is in Windows-1252.
    head = BOM_UTF8 + f"{','.join(columns)}\r\n".encode()
    return head, lambda records: table_rows(columns, records).encode()


@contextmanager
def open_output(path: Path | None) -> Generator[IO[bytes]]:
    """Open the output. A regular file is renamed into place only after it is complete and fsynced.

    ``-`` means standard output. The suffix of a file selects its compression. Only the owner can read a new file,
    and a replaced file keeps its permissions.
    """
    if path is None or str(path) == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    if (descriptor := _named_descriptor(path)) is not None:
        # The shell has opened the file, perhaps for appending. Opening or replacing it would delete its content.
        with open(descriptor, "wb", closefd=False) as stream:
            yield stream
        return
    if exists(path) and not is_file(path):
        with path.open("wb") as device:
            yield device
        return
    replaced = path.stat() if exists(path) else None
    with durable_file(path.resolve(), 0o600) as file:
        # On Windows, a file inherits its permissions from the directory.
        if replaced is not None and sys.platform != "win32":
            _copy_permissions(replaced, file.fileno())
        with compressing(path, file) if is_compressed(path) else nullcontext(file) as target:
            yield target


def _named_descriptor(path: Path) -> int | None:
    """Return the open descriptor of this process to which a path such as ``/dev/stdout`` or ``/dev/fd/3`` leads."""
    for _ in range(_MAX_LINKS):
        if path.name.isdecimal() and path.parent.resolve() == _DESCRIPTORS.resolve() and exists(path):
            return int(path.name)
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return None


def _copy_permissions(source: os.stat_result, descriptor: int) -> None:
    """Copy the file mode from ``source``, and also its owner and group if this user is allowed to set them.

    If the group cannot be copied, the group permissions are removed, so that a different group does not gain access.
    """
    for owner, group in ((-1, source.st_gid), (source.st_uid, -1)):
        with suppress(OSError):
            os.fchown(descriptor, owner, group)
    withheld = 0 if os.fstat(descriptor).st_gid == source.st_gid else S_IRWXG
    # Some file systems have no modes and refuse the call.
    with suppress(PermissionError):
        os.fchmod(descriptor, S_IMODE(source.st_mode) & ~withheld)
