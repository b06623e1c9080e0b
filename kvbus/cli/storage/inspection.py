"""``kvbus inspect``: show the contents of storage files. Source: docs/operations/storage.md, "Inspecting files"."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from textwrap import wrap
from typing import Annotated

import typer

from kvbus.cli.options import EngineOption, OutputOption
from kvbus.cli.output import EXIT_ERROR, EXIT_USAGE, Output, console, print_json, report_errors, say, table
from kvbus.errors import ConfigError
from kvbus.plugins import engine_tools
from kvbus.ports.engine_tools import Damage, Inspection, Listing
from kvbus.runtime.disk.os_disk import OsFolder
from kvbus.system.paths import is_file

DEFAULT_LIMIT = 50
_INDENT = "  "


def inspect(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE…",
            description="Files from a data directory, such as log segments, tables or manifests.",
            show_default=False,
        ),
    ],
    keys: Annotated[bool, typer.Option("--keys", description="Also show each key and its stored bytes.")] = False,
    limit: Annotated[
        int, typer.Option("--limit", ge=0, description="Maximum number of rows per listing.")
    ] = DEFAULT_LIMIT,
    engine: EngineOption = "lsm",
    output: OutputOption = Output.TABLE,
) -> None:
    """Show the contents of storage engine files without modifying them.

    The files may be corrupt, and they may belong to a running node or to a backup. The command exits with status 1 if a
    file is corrupt.
    """
    is_corrupt = False
    for number, file in enumerate(files):
        with report_errors(output, unusable=EXIT_USAGE):
            inspection = _inspected(file, engine, limit, keys)
        if output is Output.JSON:
            _print_object(file, inspection)
        else:
            if number:
                say("")
            _print_tables(file, inspection)
        is_corrupt = is_corrupt or bool(inspection.damage)
    if is_corrupt:
        raise typer.Exit(EXIT_ERROR)


def _inspected(path: Path, engine: str, limit: int, keys: bool) -> Inspection:
    if not is_file(path):
        raise ConfigError(f"{path} is not a file; name a log segment, table or manifest in a node's data_dir")
    with closing(OsFolder(path.parent).open(path.name)) as file:
        return engine_tools(engine).inspect(file, path.name, limit=limit, keys=keys)


def _print_object(path: Path, inspection: Inspection) -> None:
    print_json(
        {
            "file": str(path),
            "kind": inspection.kind,
            "version": inspection.version,
            "size_bytes": inspection.size_bytes,
            "fields": {_name(name): value for name, value in inspection.fields.items()},
            "listings": [
                {
                    "of": listing.of,
                    "total": listing.total,
                    "rows": [dict(zip(map(_name, listing.columns), row, strict=True)) for row in listing.rows],
                }
                for listing in inspection.listings
            ],
            "damage": [{"offset": each.offset, "what": each.what} for each in inspection.damage],
        }
    )


def _print_tables(path: Path, inspection: Inspection) -> None:
    width = console().width
    say(f"{path.name}: {inspection.kind}, version {inspection.version}, {inspection.size_bytes:,} bytes\n")
    _print_fields(inspection, width)
    for listing in inspection.listings:
        _print_listing(listing)
    if inspection.damage:
        say("\ndamage:")
    print_damage(inspection.damage, width)


def _print_fields(inspection: Inspection, width: int) -> None:
    indent = _INDENT + " " * (max(map(len, inspection.fields), default=0) + len(_INDENT))
    for name, value in inspection.fields.items():
        head = f"{_INDENT}{name}".ljust(len(indent))
        say("\n".join(wrap(str(value), width, initial_indent=head, subsequent_indent=indent) or [head.rstrip()]))


def print_damage(damage: Sequence[Damage], width: int) -> None:
    """Print one wrapped line for each instance of corruption."""
    for each in damage:
        head = _INDENT if each.offset is None else f"{_INDENT}byte {each.offset}: "
        say("\n".join(wrap(each.what, width, initial_indent=head, subsequent_indent=_INDENT * 2)))


def _print_listing(listing: Listing) -> None:
    left = listing.total - len(listing.rows)
    share = (
        f"the first {len(listing.rows):,} of {listing.total:,}, --limit shows more" if left else f"{listing.total:,}"
    )
    say(f"\n{listing.of}: {share}")
    if listing.rows:
        say("")
        rows = [[str(cell) for cell in row] for row in listing.rows]
        table(listing.columns, rows, cut=listing.keys, wrapped=listing.prose)


def _name(words: str) -> str:
    """Convert a field or column name to a JSON key."""
    return words.replace(" ", "_")
