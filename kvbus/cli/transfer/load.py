"""``kvbus load``: import the records of a file, or the keys of a Redis database, into a keyspace."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from functools import cache
from io import BufferedReader
from pathlib import Path
from time import monotonic, time
from typing import TYPE_CHECKING, Annotated, cast

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import ClusterConnection, connected
from kvbus.cli.key_parts import has_tagged_keys
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    DeadlineOption,
    LevelOption,
    OutputOption,
    TtlOption,
    WritePrimariesOption,
    WriteQuorumOption,
    named_keyspace,
)
from kvbus.cli.output import (
    EXIT_ERROR,
    EXIT_INTERRUPTED,
    Output,
    exit_code,
    print_json,
    print_stderr,
    report_errors,
    say,
)
from kvbus.cli.transfer.progress import progress
from kvbus.client.collection.keys import KeyFormat
from kvbus.core.capabilities import keeps_siblings, keyspace_capabilities
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ConfigError
from kvbus.system.byte_text import readable
from kvbus.transfer.bulk_writer import BulkWriter, Tally

if TYPE_CHECKING:
    from kvbus.client.api.options import WriteOptions
    from kvbus.transfer.csv_tables import Entry
    from kvbus.transfer.records import Version

_MAX_PROBLEMS_SHOWN = 10
_INTERRUPTED = "interrupted"
_TRUNCATED = (
    "the dump is incomplete, because its last record is missing; load a complete copy, "
    "or pass --partial if you removed records on purpose"
)
_TABLES = "Columns, fields and text encoding"
_URL = re.compile(r"://|^[^:]*:.*@|password=|^[\w.-]+:[0-9]+(/[0-9]*)?$")
"""It also matches mistyped URLs, because the error for a missing file would show their passwords."""


def _encoding(given: str | None) -> str | None:
    from kvbus.system.text_files import is_encoding

    if given is not None and not is_encoding(given):
        raise typer.BadParameter(
            f"{given!r} is not a known encoding; use one such as windows-1252, windows-1250 or macintosh"
        )
    return given


def load(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A file of records, - for standard input, or redis://HOST:PORT/DB.")
    ],
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: Annotated[
        str | None,
        typer.Option(
            "--ks",
            "--keyspace",
            metavar="KEYSPACE",
            help="Keyspace for records that do not name one.",
            callback=named_keyspace,
        ),
    ] = None,
    w: WriteQuorumOption = None,
    pw: WritePrimariesOption = None,
    cl: LevelOption = None,
    ttl_ms: TtlOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
    key: Annotated[
        str | None,
        typer.Option(metavar="COLUMN", help="Column or JSON field that holds the keys.", rich_help_panel=_TABLES),
    ] = None,
    value: Annotated[
        str | None,
        typer.Option(metavar="COLUMN", help="Column or JSON field that holds the values.", rich_help_panel=_TABLES),
    ] = None,
    skip_others: Annotated[
        bool, typer.Option("--skip-others", help="Ignore unknown columns.", rich_help_panel=_TABLES)
    ] = False,
    encoding: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Encoding of a file that is not UTF-8 or UTF-16, such as windows-1252.",
            callback=_encoding,
            rich_help_panel=_TABLES,
        ),
    ] = None,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Accept an etcd export even if all its values are empty.")
    ] = False,
    restart_ttls: Annotated[
        bool,
        typer.Option(
            "--restart-ttls",
            help="Count TTLs from the time of the import, not of the dump. This revives keys that have expired since.",
        ),
    ] = False,
    restart_revisions: Annotated[
        bool,
        typer.Option(
            "--restart-revisions",
            help="Do not raise the revisions of an empty CP keyspace. A cas from before the dump may then succeed.",
        ),
    ] = False,
    partial: Annotated[
        bool,
        typer.Option(
            "--partial", help="Accept a dump that lacks its end marker, for example after filtering with grep."
        ),
    ] = False,
    collection: Annotated[
        str | None,
        typer.Option(metavar="PREFIX", help="Store each key as a collection with this prefix stores a string key."),
    ] = None,
    hash_tag: Annotated[
        bool | None,
        typer.Option(
            "--hash-tag/--no-hash-tag",
            help="With --collection, whether it has a hash tag. By default, it has one if its existing keys have one.",
        ),
    ] = None,
) -> None:
    """Import records from JSON lines, a JSON array or object, CSV, an etcd or Consul export, or Redis.

    A CSV file begins with a header row that names its columns: key, value and optionally ttl_ms. With --key, a JSON
    file may hold any documents, such as a MongoDB export, and each whole document is stored unless --value is given.

    A URL copies the strings, hashes and sets of a running Redis or Valkey server with their TTLs. Use rediss:// for
    TLS, and give a password in the URL or in REDISCLI_AUTH.

    Invalid lines are reported and skipped, and all other records are stored. Existing values are overwritten, so it is
    safe to load the same file again.
    """
    from kvbus.cli.transfer.revisions import Revisions
    from kvbus.system.text_files import opened_text
    from kvbus.transfer.csv_tables import Columns
    from kvbus.transfer.file_formats import entries

    tally, keyspace = Tally(), ks or cluster.default_keyspace()
    is_redis = _URL.search(file) is not None and not os.access(file, os.F_OK)
    file_options = {
        "--key": key,
        "--value": value,
        "--skip-others": skip_others,
        "--encoding": encoding,
        "--empty-values": empty_values,
        "--restart-ttls": restart_ttls,
        "--restart-revisions": restart_revisions,
        "--partial": partial,
        "--collection": collection is not None,
    }
    if collection is None and hash_tag is not None:
        raise typer.BadParameter("requires --collection", param_hint="--hash-tag" if hash_tag else "--no-hash-tag")
    if is_redis and (option := next(filter(file_options.get, file_options), None)):
        raise typer.BadParameter(f"{option} applies only to files; omit it")
    with (
        report_errors(output),
        nullcontext() if is_redis else _opened(file) as source,
        connected(cluster, keyspace, "topology") as connection,
    ):
        if ks is not None and not is_redis:
            connection.mode()
        key_format = None if collection is None else _key_format(collection, hash_tag, connection, deadline_ms)
        started_at = monotonic()
        # Omit options that have their default value, because the client would validate them again for every put.
        deadline = None if deadline_ms == DEFAULT_DEADLINE_MS else deadline_ms
        given = {"w": w, "pw": pw, "cl": cl, "ttl_ms": ttl_ms, "deadline_ms": deadline}
        options = cast("WriteOptions", {name: each for name, each in given.items() if each is not None})
        revisions = Revisions(connection, restart=restart_revisions)
        writer = BulkWriter(
            lambda: connection.client.pipeline(raise_on_error=False),
            _keyspaces(connection),
            keyspace if is_redis else ks,
            options,
            tally,
            clock=None if restart_ttls else time,
            prepare=revisions.prepare,
        )
        try:
            if source is None:
                from kvbus.cli.transfer.from_redis import copy_from_redis

                copy_from_redis(file, connection, writer, tally)
            else:
                # Keep a reference, because the text wrapper closes the underlying file when it is garbage-collected.
                text = opened_text(source, encoding)
                parsed = entries(text, Columns(key, value, skip_others), _note, empty_values=empty_values)
                if ks is None and keyspace != DEFAULT_KEYSPACE:
                    parsed = (_with_default_keyspace(entry, keyspace) for entry in parsed)
                if key_format is not None:
                    parsed = (_in_collection(entry, key_format, tally) for entry in parsed)
                size = os.fstat(source.fileno()).st_size if sys.stderr.isatty() and source.seekable() else None
                with progress(size, source.tell) as advance:
                    writer.write_all(parsed, advance)
        except KeyboardInterrupt:
            tally.stopped = _INTERRUPTED
        except ConfigError as error:
            if is_redis:
                raise
            raise ConfigError(f"{'standard input' if file == '-' else file}: {error}") from error
        seconds = monotonic() - started_at
        if not tally.stopped:
            records_read = tally.loaded + tally.expired + len(tally.failed) + len(tally.bad_lines)
            for notice in (*revisions.notices, *writer.dumps.notices(connection.keyspaces, keyspace, records_read)):
                print_stderr(f"kvbus: {notice}")
    # A dump holds the stored bytes, so none of its values has lost its quotes.
    if tally.misread and not writer.dumps.keyspaces:
        print_stderr(
            f"kvbus: values that a collection cannot read, or reads as another type: {tally.misread:,}; a string is "
            r'stored without its quotes, so include them ("\"dark\"" in JSON, """dark""" in CSV), '
            "and load the file again"
        )
    is_truncated = writer.dumps.is_truncated and not (partial or tally.stopped)
    if is_truncated:
        tally.problems.insert(0, _TRUNCATED)
    _print_summary(tally, seconds, ", ".join(sorted(tally.keyspaces)) or keyspace, output, is_redis)
    if tally.stopped == _INTERRUPTED:
        raise typer.Exit(EXIT_INTERRUPTED)
    if tally.bad_lines or tally.skipped or is_truncated or (tally.stopped and not tally.failed):
        raise typer.Exit(EXIT_ERROR)
    if tally.failed:
        raise typer.Exit(exit_code(tally.failed[0]))


def _with_default_keyspace(entry: Entry, keyspace: str) -> Entry:
    """Assign a record that names no keyspace to ``keyspace``, together with the settings of its dump."""
    line, record = entry
    if isinstance(record, ValueError) or record.keyspace is not None:
        return entry
    info = record.info
    if info is not None and info.keyspaces is not None:
        info = info._replace(keyspaces=dict(zip([keyspace], info.keyspaces.values(), strict=False)))
    return line, record._replace(keyspace=keyspace, info=info)


def _key_format(prefix: str, hash_tag: bool | None, connection: ClusterConnection, deadline_ms: int) -> KeyFormat:
    try:
        prefix.encode()
        if hash_tag is None:
            hash_tag = connection.keyspace in connection.keyspaces and has_tagged_keys(prefix, connection, deadline_ms)
        return KeyFormat(prefix, hash_tag=hash_tag)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--collection") from None


def _in_collection(entry: Entry, key_format: KeyFormat, tally: Tally) -> Entry:
    from kvbus.transfer.records import BadRecord

    line, record = entry
    if isinstance(record, ValueError):
        return entry
    try:
        key = key_format.encode(record.key.decode())
    except UnicodeDecodeError:
        return line, BadRecord(f"the key {readable(record.key)} is not text; load it without --collection")
    tally.misread += sum(map(_is_misread, record.versions))
    return line, record._replace(key=key)


def _is_misread(version: Version) -> bool:
    """Return whether a collection cannot read a value, or reads a string as a number, a boolean or None."""
    from kvbus.transfer.records import StringVersion

    if not isinstance(version.value, bytes):
        return True
    try:
        decoded = json.loads(version.value.decode())
    except (ValueError, RecursionError):
        return True
    return isinstance(version, StringVersion) and not isinstance(decoded, str | dict | list)


@cache
def _note(notice: str) -> None:
    """Print a notice only once, even if it applies to every record."""
    print_stderr(f"kvbus: {notice}")


def _keyspaces(connection: ClusterConnection) -> dict[str, bool]:
    """Map each keyspace of the cluster to whether it keeps siblings."""
    return {
        name: keeps_siblings(keyspace_capabilities(connection.hello, name), each)
        for name, each in connection.keyspaces.items()
    }


@contextmanager
def _opened(file: str) -> Generator[BufferedReader]:
    if file == "-":
        yield cast("BufferedReader", sys.stdin.buffer)
        return
    try:
        with Path(file).open("rb") as source:
            yield source
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}; specify a file of records") from error


def _print_summary(tally: Tally, seconds: float, keyspace: str, output: Output, is_redis: bool) -> None:
    rate = round(tally.loaded / seconds) if seconds else 0
    ended = _stop_messages(tally, "database" if is_redis else "file")
    if output is Output.JSON:
        print_json(
            {
                "loaded": tally.loaded,
                "failed": len(tally.failed),
                "degraded": tally.degraded,
                "expired": tally.expired,
                "repeated": tally.repeated,
                "bad_lines": tally.bad_lines,
                **({"skipped": tally.skipped} if is_redis else {}),
                "problems": tally.problems + ended,
                "seconds": round(seconds, 3),
                "ops_per_second": rate,
            }
        )
        return
    unit = "record" if tally.repeated else "key"
    say(f"{tally.loaded:,} {unit}{'s' * (tally.loaded != 1)} loaded into {keyspace} in {seconds:.1f} s: {rate:,}/s")
    if tally.first_repeat is not None:
        line_number, key = tally.first_repeat
        print_stderr(
            f"kvbus: records that repeat a key have replaced its earlier value: {tally.repeated:,}; the first is "
            f"{readable(key)} in line {line_number}; if the keys should differ, select another column with --key"
        )
    if tally.expired and is_redis:
        print_stderr(f"kvbus: keys that expired during the load were skipped: {tally.expired:,}")
    elif tally.expired:
        print_stderr(
            f"kvbus: keys that expired after the dump were skipped: {tally.expired:,}; --restart-ttls loads them"
        )
    if not (tally.loaded or tally.expired or tally.problems or tally.stopped):
        print_stderr(
            "kvbus: the database has no keys; check its number" if is_redis else "kvbus: the file holds no records"
        )
    if tally.degraded:
        print_stderr(f"degraded: {tally.degraded:,} of them reached fewer replicas than the keyspace's quorum")
    for problem in tally.problems[:_MAX_PROBLEMS_SHOWN]:
        print_stderr(f"kvbus: {problem}")
    if len(tally.problems) > _MAX_PROBLEMS_SHOWN:
        print_stderr(f"kvbus: and {len(tally.problems) - _MAX_PROBLEMS_SHOWN:,} more; -o json lists all")
    for line in ended:
        print_stderr(f"kvbus: {line}")


def _stop_messages(tally: Tally, origin: str) -> list[str]:
    """Return the message that reports how far a stopped load got, or nothing if the load completed."""
    if not tally.stopped:
        return []
    has_progress = tally.loaded and tally.stored_before > 1
    stored = f"all records before line {tally.stored_before} are stored; " if has_progress else ""
    return [f"stopped: {tally.stopped}; {stored}the {origin} can be loaded again"]
