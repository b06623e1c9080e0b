"""Command output: tables for people, JSON for programs, and one-line error messages."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from time import monotonic
from traceback import walk_tb
from typing import TYPE_CHECKING

import typer

from kvbus.core.backup.advice import SALVAGE_ADVICE
from kvbus.errors import ClientError, ConfigError, KvbusError, NoQuorum
from kvbus.system.byte_text import escape_controls, escape_json_controls, readable

if TYPE_CHECKING:
    from rich.console import Console
    from rich.style import Style
    from rich.text import Text

EXIT_ERROR = 1
EXIT_USAGE = 2
EXIT_NOT_FOUND = 3
EXIT_REFUSED = 4
EXIT_UNKNOWN = 5
EXIT_INTERRUPTED = 130
DEGRADED_WRITE = "degraded: too few of the key's owners responded to meet the keyspace's quorum"
_PIPED_WIDTH = 120
_GAP = 3
_MIN_WIDTH = 8
_TRUNCATED = "cells that end in … are truncated; use -o json to see them in full"
_PROGRESS_AFTER_SECONDS = 1.0
_PRINTERS = ("rich.", "typer.", "kvbus.cli.error_handling")

_LONGER_DEADLINE = "set a longer deadline_ms"
_commands_with_deadline: list[typer.Context] = []
_PACKAGE = Path(__file__).parent.parent
"""A wheel has the manual inside the package, and a checkout has it next to the package."""
_PAGE = re.compile(r"(?<![\w/.-])docs/[\w/-]+\.md")


class Output(StrEnum):
    """The output formats that ``-o`` accepts."""

    TABLE = "table"
    JSON = "json"


def say(text: str) -> None:
    """Print a line on standard output. Control characters are escaped if the output is a terminal."""
    typer.echo(escape_controls(text) if sys.stdout.isatty() else text)


def print_rows(rows: Sequence[Sequence[bytes]], shown: Sequence[str] = ()) -> None:
    """Print keys, members or fields, with a tab between the cells of a row.

    A terminal gets readable text, or else ``shown``. A pipe gets the stored bytes, because a script passes them to
    other commands, in which an escaped name would mean another one. If the script could not tell the rows or the cells
    apart, the command fails.
    """
    if sys.stdout.isatty():
        for line in shown or ("\t".join(map(readable, row)) for row in rows):
            say(line)
        return
    for row in rows:
        if any(b"\n" in cell for cell in row) or any(b"\t" in cell for cell in row[:-1]):
            print_stderr(f"kvbus: '{readable(row[0])}' cannot be written as one line of a listing; pass -o json")
            raise typer.Exit(EXIT_ERROR)
    typer.echo(b"".join(b"\t".join(row) + b"\n" for row in rows), nl=False)


def fail_if_degraded(is_degraded: bool, consequence: str) -> None:
    """Exit with an error if a command on many keys may have missed some."""
    if is_degraded:
        print_stderr(f"degraded: too few replicas answered or had their data, so {consequence}")
        raise typer.Exit(EXIT_ERROR)


def print_stderr(text: str) -> None:
    typer.echo(escape_controls(text), err=True)


def print_json(value: object) -> None:
    """Print one JSON object on one line."""
    typer.echo(escape_json_controls(json.dumps(value, ensure_ascii=False)))


def print_result(output: Output, value: object, text: str) -> None:
    """Print a command's result, either as the JSON object ``value`` or as the line ``text``."""
    if output is Output.JSON:
        print_json(value)
    else:
        say(text)


def size_text(size_bytes: int) -> str:
    from rich.filesize import decimal

    return decimal(size_bytes)


def no_match_message(prefix: bytes, keyspace: str, advice: str) -> str:
    """Return the message for a prefix that matches no key. ``advice`` suggests what the user may have meant."""
    if b"*" in prefix:
        advice = "wildcards are not supported, so give only the prefix"
    return f"no key in {keyspace} begins with '{readable(prefix)}'; {advice}"


def exit_code(error: KvbusError) -> int:
    """Return the process's exit code for a failure. Source: docs/reference/cli.md, "Exit codes"."""
    if not isinstance(error, ClientError):
        return EXIT_ERROR
    if _code(error) == "no_quorum":
        return EXIT_REFUSED
    return EXIT_ERROR if error.definite else EXIT_UNKNOWN


@contextmanager
def report_errors(output: Output, unusable: int = EXIT_ERROR) -> Generator[None]:
    """Report an error in the block as one line or one JSON object, and exit with the matching code.

    ``unusable`` is the exit code for a ``ConfigError``.
    """
    try:
        yield
    except KvbusError as error:
        print_error(error, output)
        raise typer.Exit(unusable if isinstance(error, ConfigError) else exit_code(error)) from error
    except OSError as error:
        print_os_error(error, output)
        raise typer.Exit(EXIT_ERROR) from error


def note_deadline_option(context: typer.Context, deadline_ms: int) -> int:
    """Record that the running command has ``--deadline-ms``, so that its errors may suggest that option."""
    _commands_with_deadline.append(context)
    context.call_on_close(_commands_with_deadline.clear)
    return deadline_ms


def _with_possible_advice(message: str) -> str:
    """Adapt the client's advice after a timeout, which names an argument of the Python API."""
    if _commands_with_deadline:
        return message.replace(_LONGER_DEADLINE, "set a longer --deadline-ms")
    return message.replace(f", {_LONGER_DEADLINE}", "").replace(f" or {_LONGER_DEADLINE}", "")


def print_error(error: KvbusError, output: Output = Output.TABLE) -> None:
    """Print an error as one line on standard error, or as JSON on standard output."""
    if output is Output.JSON:
        print_json({"error": _error_map(error)})
    else:
        print_stderr(with_manual_paths(_line(error)))


def with_manual_paths(message: str) -> str:
    """Replace each page of the manual that ``message`` cites with the path at which it is installed."""

    def installed(page: re.Match[str]) -> str:
        return next((str(path) for root in (_PACKAGE, _PACKAGE.parent) if (path := root / page[0]).is_file()), page[0])

    return _PAGE.sub(installed, message)


def print_os_error(error: OSError, output: Output = Output.TABLE) -> None:
    """Print an operating system error with its path and the system's message.

    A broken pipe is not reported, because it only means that a reader such as ``head`` has exited.
    """
    if isinstance(error, BrokenPipeError) or _is_about_output(error):
        # Python would otherwise flush the remaining output at exit and fail again.
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):
            print_stderr(f"kvbus: the output cannot be written: {error.strerror or error}")
        return
    where = error.filename or "this machine"
    print_error(ConfigError(f"{where}: {error.strerror or error}; fix that first"), output)


def _is_about_output(error: OSError) -> bool:
    """Return whether the error was raised by code that only writes the command's output."""
    *_, (frame, _) = walk_tb(error.__traceback__)
    return error.filename is None and str(frame.f_globals["__name__"]).startswith(_PRINTERS)


def _error_map(error: KvbusError) -> dict[str, object]:
    if isinstance(error, ClientError):
        known = {"code": _code(error), "message": _with_possible_advice(error.message), "definite": error.definite}
        return known | {name: value for name, value in error.details.items() if name not in known}
    return {"code": "config" if isinstance(error, ConfigError) else "failed", "message": str(error), "definite": True}


def _line(error: KvbusError) -> str:
    message = _with_possible_advice(" ".join(str(error).split()))
    if not isinstance(error, ClientError):
        return f"kvbus: {message}"
    fate = "" if error.definite else "; the outcome is unknown"
    advice = f"; {SALVAGE_ADVICE}" if _lacks_replicas(error) and SALVAGE_ADVICE not in message else ""
    return f"kvbus: {message} ({_code(error)}{fate}){advice}"


def _lacks_replicas(error: ClientError) -> bool:
    if error.details.get("cause") == "data_lost":
        # The message names its own remedy, which needs no new cluster.
        return False
    alive, required = error.details.get("alive"), error.details.get("required")
    return isinstance(error, NoQuorum) and isinstance(alive, int) and isinstance(required, int) and alive < required


def _code(error: ClientError) -> str:
    """Return the protocol's error code, even if it comes from a newer node and this version does not know it."""
    return str(error.details.get("code", error.code))


def console() -> Console:
    """Return the console for tables. It uses a fixed, large width if there is no terminal and no ``COLUMNS``."""
    from rich.console import Console

    width = None if sys.stdout.isatty() or "COLUMNS" in os.environ else _PIPED_WIDTH
    return Console(width=width, highlight=False)


def print_styled(text: str, style: str = "") -> None:
    """Print a styled line. On a terminal, the line wraps at word boundaries."""
    from rich.text import Text

    screen = console()
    screen.print(Text(escape_controls(text), style), soft_wrap=screen.width == _PIPED_WIDTH and not screen.is_terminal)


def table(
    headings: Sequence[str],
    rows: Sequence[Sequence[str | Text]],
    *,
    cut: Sequence[str] = (),
    wrapped: Sequence[str] = (),
) -> None:
    """Print a table. Long cells are truncated in the ``cut`` columns and wrap in the ``wrapped`` columns.

    If a cell is truncated, a line on standard error suggests ``-o json``. Every command that truncates must therefore
    support that option.
    """
    from rich import box
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    screen = console()
    rows = [[escape_controls(cell) if isinstance(cell, str) else cell for cell in row] for row in rows]
    folds = [heading in wrapped for heading in headings]
    cells = [
        [
            Text(str(cell), _style(cell), no_wrap=not folds[n], overflow="fold" if folds[n] else "ellipsis")
            for n, cell in enumerate(row)
        ]
        for row in rows
    ]
    columns = [[heading, *(str(row[n]) for row in rows)] for n, heading in enumerate(headings)]
    natural = [max(map(cell_len, column)) for column in columns]
    is_elastic = [heading in cut or heading in wrapped for heading in headings]
    min_widths = [
        width if not elastic else min(width, _MIN_WIDTH if not does_fold else _longest_word(column))
        for width, elastic, does_fold, column in zip(natural, is_elastic, folds, columns, strict=True)
    ]
    widths = _fitted(natural, min_widths, screen.width - _GAP * (len(headings) - 1))
    drawn = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bold")
    for number, heading in enumerate(headings):
        given = [str(row[number]) for row in rows if row[number]]
        is_number = heading not in cut and bool(given) and all(cell.replace(".", "").isdecimal() for cell in given)
        drawn.add_column(
            heading, justify="right" if is_number else "left", width=widths[number], no_wrap=not folds[number]
        )
    for row in cells:
        for cell, width, does_fold in zip(row, widths, folds, strict=True):
            if not does_fold:
                cell.truncate(width, overflow="ellipsis")
        drawn.add_row(*row)
    screen.print(drawn)
    if any(natural[number] > widths[number] for number, heading in enumerate(headings) if heading in cut):
        print_stderr(_TRUNCATED)


def long_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print printable text as :func:`table` does if all columns are ``cut``, in a small fraction of the time."""
    from rich.cells import cell_len, set_cell_size
    from rich.text import Text

    screen, gaps = console(), _GAP * (len(headings) - 1)
    natural = [max(map(cell_len, column)) for column in zip(headings, *rows, strict=True)]
    widths = _fitted(natural, [min(width, _MIN_WIDTH) for width in natural], screen.width - gaps)

    def fit(cell: str, width: int) -> str:
        padding = width - cell_len(cell)
        return cell + " " * padding if padding >= 0 else set_cell_size(cell, width - 1) + "…"

    heading, *lines = [(" " * _GAP).join(map(fit, row, widths)) for row in (headings, *rows)]
    screen.print(Text(heading, "bold"), soft_wrap=True)
    typer.echo("\n".join([("-" if screen.options.ascii_only else "─") * (sum(widths) + gaps), *lines]))
    if widths != natural:
        print_stderr(_TRUNCATED)


def fits_screen(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Return whether :func:`table` would show every cell in full."""
    from rich.cells import cell_len

    widths = [max(map(cell_len, column)) for column in zip(headings, *rows, strict=True)]
    return sum(widths) + _GAP * (len(headings) - 1) <= console().width


def _style(cell: str | Text) -> str | Style:
    return "" if isinstance(cell, str) else cell.style


def _longest_word(column: Sequence[str]) -> int:
    return max(len(word) for cell in column for word in cell.split() or [""])


def _fitted(natural: Sequence[int], min_widths: Sequence[int], room: int) -> list[int]:
    """Return column widths that fit in ``room``.

    Each column first gets its minimum width from ``min_widths``. The remaining space is then shared out, starting with
    the columns that need the least extra space.
    """
    widths = list(min_widths)
    left = max(0, room - sum(min_widths))
    shortfalls = sorted(
        (width - widths[number], number) for number, width in enumerate(natural) if width > widths[number]
    )
    for index, (shortfall, number) in enumerate(shortfalls):
        more = min(shortfall, left // (len(shortfalls) - index))
        widths[number] += more
        left -= more
    return widths


@contextmanager
def waiting(doing: str, what: str = "nodes") -> Generator[Callable[[int, int], None]]:
    """Yield a ``progress(done, total)`` callback that draws on standard error.

    Progress appears only on a terminal, and only after the first second.
    """
    started_at = monotonic()
    is_drawn = False

    def progress(done: int, total: int) -> None:
        nonlocal is_drawn
        if sys.stderr.isatty() and monotonic() - started_at > _PROGRESS_AFTER_SECONDS:
            is_drawn = True
            sys.stderr.write(f"\r\x1b[K{doing}: {done} of {total} {what} …")
            sys.stderr.flush()

    try:
        yield progress
    finally:
        if is_drawn:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
