"""``kvbus dump``: export a keyspace to a file that ``kvbus load`` can import."""

from __future__ import annotations

import os
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from stat import S_IMODE, S_IRWXG
from time import monotonic, time_ns
from typing import IO, TYPE_CHECKING, Annotated, cast

import typer

from kvbus.cli.connection import Connection, connected, keyspace_capabilities
from kvbus.cli.data.typed_output import collection_of
from kvbus.cli.options import (
    ConnectOption,
    DeadlineOption,
    FolderOption,
    LevelOption,
)
from kvbus.cli.output import EXIT_ERROR, EXIT_NOT_FOUND, Output, no_match_message, print_stderr, report_errors
from kvbus.cli.transfer.background import request_thread
from kvbus.core.keyspace import DEFAULT_KEYSPACE

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from kvbus.cli.transfer.records import Record
    from kvbus.client import ScanEntry

_PAGE_KEYS = 1000
_DEADLINE_MS = 30_000
_GZIP_LEVEL = 6


def dump(
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Export only keys with this prefix.")] = "",
    folder: FolderOption = None,
    connect: ConnectOption = None,
    ks: Annotated[
        str | None, typer.Option("--ks", metavar="KEYSPACE", help="Keyspace to export.", show_default=DEFAULT_KEYSPACE)
    ] = None,
    all_keyspaces: Annotated[
        bool,
        typer.Option("--all-keyspaces", help="Export all keyspaces. kvbus load restores each record to its keyspace."),
    ] = False,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            metavar="FILE",
            help="Write to this file atomically. The suffix .csv selects CSV, and .gz compresses.",
        ),
    ] = None,
    cl: LevelOption = None,
    deadline_ms: DeadlineOption = _DEADLINE_MS,
    plain: Annotated[
        bool,
        typer.Option("--plain", help="Omit the fields dumped_at_ms and dump_info, which an older kvbus load rejects."),
    ] = False,
) -> None:
    """Export the keys and values of a keyspace as JSON lines or CSV, for kvbus load.

    The dump includes siblings, sets, maps and remaining TTLs. A majority of each key's owners must respond, unless you
    set --cl. The cluster keeps serving requests, and writes made during the dump may or may not be included.
    """
    from kvbus.cli.transfer.dump_info import with_dump_info

    if all_keyspaces and ks is not None:
        raise typer.BadParameter("--ks and --all-keyspaces cannot be combined; omit one of them")
    with report_errors(Output.TABLE), connected(folder, connect, ks or DEFAULT_KEYSPACE, "topology") as link:
        begun, count = monotonic(), 0
        if not all_keyspaces:
            link.mode()
        keyspaces = sorted(link.keyspaces) if all_keyspaces else [link.keyspace]
        has_typed = any(link.keyspaces[name].get("typed") for name in keyspaces)
        head, lines = _output_format(output, all_keyspaces, plain, has_typed)
        wanted = prefix.encode(errors="surrogateescape")
        scans = {
            name: link.client.scan(
                wanted,
                with_values=True,
                with_ttl=True,
                cl=cl or ("quorum" if keyspace_capabilities(link.hello, name).uses_quorums else None),
                deadline_ms=deadline_ms,
                keyspace=name,
            )
            for name in keyspaces
        }
        with open_output(output) as target, _progress(link) as reached, request_thread() as thread:
            target.write(head)
            pages = _pages(scans, thread, all_keyspaces, plain, reached)
            for page in pages if plain else with_dump_info(pages, {name: link.keyspaces[name] for name in keyspaces}):
                target.write(lines(page))
                count += len(page)
            is_degraded = any(entries.degraded for entries in scans.values())
            names = ", ".join(keyspaces)
            if wanted and not count and not is_degraded:
                print_stderr(
                    no_match_message(wanted, names, "use --output to name a file and --ks to select a keyspace")
                )
                raise typer.Exit(EXIT_NOT_FOUND)
        print_stderr(f"{count:,} key{'s' * (count != 1)} of {names} written in {monotonic() - begun:.1f} s")
    if is_degraded:
        print_stderr("degraded: too few replicas answered, so the dump may be incomplete")
        raise typer.Exit(EXIT_ERROR)


def _pages(
    scans: Mapping[str, Iterator[ScanEntry]],
    thread: Executor,
    names_keyspaces: bool,
    is_plain: bool,
    reached: Callable[[str, bytes], None],
) -> Iterator[list[Record]]:
    """Yield non-empty pages of records. ``thread`` fetches the next page while the caller writes the current one."""
    from kvbus.cli.transfer.records import Record, Version

    def fetch(entries: Iterator[ScanEntry]) -> tuple[int, list[ScanEntry]]:
        # The time is taken before the request, so that a slow reply does not postpone an expiry.
        return time_ns() // 1_000_000, list(islice(entries, _PAGE_KEYS))

    for keyspace, entries in scans.items():
        place = keyspace if names_keyspaces else None
        fetched_at_ms, page = fetch(entries)
        while page:
            following = thread.submit(fetch, entries)
            records: list[Record] = []
            for entry in page:
                collection = collection_of(entry)
                ttls_ms = [entry.ttl_ms] if collection else entry.ttls_ms
                is_timed = not is_plain and ttls_ms.count(None) < len(ttls_ms)
                versions = tuple(map(Version, [collection] if collection else entry.values, ttls_ms))
                records.append(Record(entry.key, versions, place, fetched_at_ms if is_timed else None))
            yield records
            reached(keyspace, page[-1].key)
            fetched_at_ms, page = following.result()


def _output_format(
    path: Path | None, names_keyspaces: bool, is_plain: bool, has_typed: bool
) -> tuple[bytes, Callable[[Iterable[Record]], bytes]]:
    """Return the file header and the record encoder. The file name selects CSV or JSON lines."""
    from kvbus.cli.transfer.csv_tables import table_rows
    from kvbus.cli.transfer.records import COLLECTION_FIELDS, DUMP_FIELDS, FIELDS, KEYSPACE, record_line

    if path is None or not path.name.lower().removesuffix(".gz").endswith(".csv"):
        return b"", lambda records: b"".join(map(record_line, records))
    columns = ((KEYSPACE,) if names_keyspaces else ()) + FIELDS + (COLLECTION_FIELDS if has_typed else ())
    columns += () if is_plain else DUMP_FIELDS
    # Without a byte order mark, spreadsheets assume that the file is in Windows-1252.
    head = BOM_UTF8 + f"{','.join(columns)}\r\n".encode()
    return head, lambda records: table_rows(columns, records).encode()


@contextmanager
def open_output(path: Path | None) -> Generator[IO[bytes]]:
    """Open the output. A regular file is renamed into place only after it is complete and fsynced.

    ``-`` means standard output. A file whose name ends in .gz is compressed. A replaced file keeps its
    permissions.
    """
    if path is None or str(path) == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    if path.exists() and not path.is_file():
        with path.open("wb") as device:
            yield device
        return
    is_compressed = path.suffix == ".gz"
    path = path.resolve()
    part = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        replaced = path.stat() if path.exists() else None
        # When replacing a file, keep the new one private until it has the old permissions. A reader that opened the
        # file before the chmod would keep its access.
        part.touch(0o666 if replaced is None else 0o600)
        with part.open("wb") as file:
            if replaced is not None:
                _copy_permissions(replaced, file.fileno())
            if is_compressed:
                from gzip import GzipFile

                with GzipFile("", "wb", _GZIP_LEVEL, file) as packed:
                    yield cast("IO[bytes]", packed)
            else:
                yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(part, path)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        part.unlink(missing_ok=True)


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


@contextmanager
def _progress(link: Connection) -> Generator[Callable[[str, bytes], None]]:
    """Yield a ``reached(keyspace, key)`` callback that draws a progress bar if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield lambda keyspace, key: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    from kvbus.core.placement.ring import partition_shift
    from kvbus.core.placement.tags import key_partition

    partitions = cast("int", link.topology["partitions"])
    shift = partition_shift(partitions)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("dumping", total=partitions)
        yield lambda keyspace, key: bar.update(
            task,
            description=f"dumping {keyspace}",
            completed=key_partition(keyspace, str(link.keyspaces[keyspace].get("placement", "keys")), key, shift),
        )
