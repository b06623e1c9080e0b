"""``kvbus scan``: list the keys of a keyspace."""

import sys
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.data.typed_output import collection_json, collection_of, collection_text
from kvbus.cli.key_parts import KeyArguments, key_labels
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    DeadlineOption,
    HashTagOption,
    KeyspaceOption,
    LevelOption,
    OutputOption,
    PartsOption,
    ReadPrimariesOption,
    ReadQuorumOption,
    StaleOption,
)
from kvbus.cli.output import (
    Output,
    fail_if_degraded,
    fits_screen,
    long_table,
    no_match_message,
    print_json,
    print_rows,
    print_stderr,
    report_errors,
)
from kvbus.cli.whole_values import print_blocks, value_lines
from kvbus.client import ScanEntry
from kvbus.client.collection.keys import is_internal
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.system.byte_text import bytes_for_json, readable


def scan(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", description="List only keys with this prefix.")] = "",
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    values: Annotated[bool, typer.Option("--values", description="Also show the values.")] = False,
    start: Annotated[str | None, typer.Option(metavar="KEY", description="List only this key and higher keys.")] = None,
    end: Annotated[str | None, typer.Option(metavar="KEY", description="List only keys below this key.")] = None,
    reverse: Annotated[bool, typer.Option("--reverse", description="List the keys in descending order.")] = False,
    limit: Annotated[int | None, typer.Option("--limit", ge=1, description="Maximum number of keys to list.")] = None,
    r: ReadQuorumOption = None,
    pr: ReadPrimariesOption = None,
    cl: LevelOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    stale: StaleOption = False,
    output: OutputOption = Output.TABLE,
    parts: PartsOption = None,
    hash_tag: HashTagOption = None,
    internal: Annotated[
        bool, typer.Option("--internal", description="Also list the stored results of transact.")
    ] = False,
) -> None:
    """List the keys of a keyspace.

    Keys are listed one partition at a time and are sorted only within each partition. --start, --end and
    --reverse work only within one partition. Use a keyspace created with "--placement one", or use "--placement tags"
    and put a {tag} in PREFIX.

    With --parts, the command lists the keys that begin with these parts, and --start and --end are parts too.
    """
    named = KeyArguments(prefix, parts, hash_tag, is_prefix=True)
    with report_errors(output), connected(cluster, ks) as connection:
        prefix_bytes = named.stored(connection, deadline_ms).encode(errors="surrogateescape")
        low, high = (
            None if key is None else named.bound(key, option, connection, deadline_ms).encode(errors="surrogateescape")
            for key, option in ((start, "--start"), (end, "--end"))
        )
        read = partial(
            connection.client.scan,
            prefix_bytes,
            with_values=values,
            start=low,
            end=high,
            reverse=reverse,
            r=r,
            pr=pr,
            cl=cl,
            stale=stale,
            deadline_ms=deadline_ms,
        )

        def is_listed(entry: ScanEntry) -> bool:
            return internal or not is_internal(entry.key, prefix_bytes)

        scanned = list(entries := read(limit=limit))
        results = list(filter(is_listed, scanned))
        if len(results) < len(scanned) == limit:
            # Internal keys must not count towards the limit.
            results = list(islice(filter(is_listed, entries := read()), limit))
    keys = [entry.key for entry in results]
    if output is Output.JSON:
        listing: dict[str, object] = {"keys": [bytes_for_json(key) for key in keys]}
        if values:
            listing["values"] = [[bytes_for_json(value) for value in each.values] for each in results]
        if any(map(collection_of, results)):
            listing["collections"] = [collection_json(collection_of(each)) or None for each in results]
        listing["degraded"] = entries.degraded
        print_json(listing)
    elif prefix_bytes and not keys and not entries.degraded and start is None and end is None:
        print_stderr(no_match_message(prefix_bytes, ks, "use --ks to select a keyspace"))
    else:
        if values:
            print_values(key_labels(keys), results)
        else:
            print_rows([(key,) for key in keys], key_labels(keys))
        more = "; stopped at --limit, so there may be more" if len(keys) == limit else ""
        print_stderr(f"{len(keys)} key{'s' if len(keys) != 1 else ''}{more}")
    fail_if_degraded(entries.degraded, "the list may be incomplete")


def print_values(labels: Sequence[str], entries: Sequence[ScanEntry]) -> None:
    labelled = list(zip(labels, entries, strict=True))
    headings, rows = ["key", "value"], [[label, text] for label, entry in labelled for text in _texts(entry)]
    if sys.stdout.isatty() and not fits_screen(headings, rows):
        print_blocks((label, lines) for label, entry in labelled for lines in _lines(entry))
    else:
        long_table(headings, rows)


def _lines(entry: ScanEntry) -> list[list[str]]:
    return [_texts(entry)] if collection_of(entry) else [*map(value_lines, entry.values)]


def _texts(entry: ScanEntry) -> list[str]:
    collection = collection_of(entry)
    return [collection_text(collection)] if collection else [readable(value) for value in entry.values]
