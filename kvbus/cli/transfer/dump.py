"""``kvbus dump``: export a keyspace to a file that ``kvbus load`` can import."""

from __future__ import annotations

import os
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from time import monotonic
from typing import IO, TYPE_CHECKING, Annotated, cast

import typer

from kvbus.cli.connection import Connection, connected, keyspace_capabilities
from kvbus.cli.options import (
    ConnectOption,
    DeadlineOption,
    FolderOption,
    LevelOption,
)
from kvbus.cli.output import EXIT_ERROR, EXIT_NOT_FOUND, Output, no_match_message, print_stderr, report_errors
from kvbus.core.keyspace import DEFAULT_KEYSPACE

if TYPE_CHECKING:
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
) -> None:
    """Export the keys and values of a keyspace as JSON lines or CSV, for kvbus load.

    The dump includes siblings and remaining TTLs. A majority of each key's owners must respond, unless you set --cl.
    The cluster keeps serving requests, and writes made during the dump may or may not be included.
    """
    if all_keyspaces and ks is not None:
        raise typer.BadParameter("--ks and --all-keyspaces cannot be combined; omit one of them")
    with report_errors(Output.TABLE), connected(folder, connect, ks or DEFAULT_KEYSPACE, "topology") as link:
        begun, count, is_degraded = monotonic(), 0, False
        if not all_keyspaces:
            link.mode()
        keyspaces = sorted(link.keyspaces) if all_keyspaces else [link.keyspace]
        head, lines = _output_format(output, all_keyspaces)
        wanted = prefix.encode(errors="surrogateescape")
        with open_output(output) as target, _progress(link) as reached:
            target.write(head)
            for keyspace in keyspaces:
                level = cl or ("quorum" if keyspace_capabilities(link.hello, keyspace).uses_quorums else None)
                entries = link.client.scan(
                    wanted, with_values=True, with_ttl=True, cl=level, deadline_ms=deadline_ms, keyspace=keyspace
                )
                while page := list(islice(entries, _PAGE_KEYS)):
                    target.write(lines(keyspace, page))
                    count += len(page)
                    reached(keyspace, page[-1].key)
                is_degraded |= entries.degraded
            names = ", ".join(keyspaces)
            if wanted and not count and not is_degraded:
                print_stderr(
                    no_match_message(wanted, names, "use --output to name a file and --ks to select a keyspace")
                )
                raise typer.Exit(EXIT_NOT_FOUND)
        print_stderr(f"{count:,} keys of {names} written in {monotonic() - begun:.1f} s")
    if is_degraded:
        print_stderr("degraded: too few replicas answered, so the dump may be incomplete")
        raise typer.Exit(EXIT_ERROR)


def _output_format(
    path: Path | None, names_keyspaces: bool
) -> tuple[bytes, Callable[[str, Iterable[ScanEntry]], bytes]]:
    """Return the file header and the entry encoder. The file name selects CSV or JSON lines."""
    from kvbus.cli.transfer.csv_tables import table_rows
    from kvbus.cli.transfer.records import FIELDS, KEYSPACE, Record, Version, record_line

    def records(keyspace: str, entries: Iterable[ScanEntry]) -> Iterator[Record]:
        place = keyspace if names_keyspaces else None
        return (Record(entry.key, tuple(map(Version, entry.values, entry.ttls_ms)), place) for entry in entries)

    if path is None or not path.name.lower().removesuffix(".gz").endswith(".csv"):
        return b"", lambda keyspace, entries: b"".join(map(record_line, records(keyspace, entries)))
    columns = (KEYSPACE, *FIELDS) if names_keyspaces else FIELDS
    # Without a byte order mark, spreadsheets assume that the file is in Windows-1252.
    head = BOM_UTF8 + f"{','.join(columns)}\r\n".encode()
    return head, lambda keyspace, entries: table_rows(columns, records(keyspace, entries)).encode()


@contextmanager
def open_output(path: Path | None) -> Generator[IO[bytes]]:
    """Open the output. A regular file is renamed into place only after it is complete and fsynced.

    ``-`` means standard output. A file whose name ends in .gz is compressed.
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
        with part.open("wb") as file:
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


@contextmanager
def _progress(link: Connection) -> Generator[Callable[[str, bytes], None]]:
    """Yield a ``reached(keyspace, key)`` callback that draws a progress bar if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield lambda keyspace, key: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    from kvbus.core.placement.ring import key_hash, partition_of, partition_shift

    partitions = cast("int", link.topology["partitions"])
    shift = partition_shift(partitions)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("dumping", total=partitions)
        yield lambda keyspace, key: bar.update(
            task, description=f"dumping {keyspace}", completed=partition_of(key_hash(keyspace, key), shift)
        )
