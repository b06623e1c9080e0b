"""``kvbus verify``: check a stopped node's data for corruption.

Source: docs/operations/storage.md, "Verifying a data directory".
"""

from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from textwrap import wrap
from typing import Annotated

import typer

from kvbus.cli.options import EngineOption, OutputOption
from kvbus.cli.output import EXIT_ERROR, EXIT_USAGE, Output, console, print_json, report_errors, say
from kvbus.cli.storage.inspection import print_damage
from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.errors import ConfigError
from kvbus.node.verification import LostRecords, can_start, verify_directory
from kvbus.plugins import engine_tools
from kvbus.ports.engine_tools import FileReport
from kvbus.runtime.disk.os_disk import OfflineFolder
from kvbus.system.paths import is_dir

_IDENTITY = "node.json"
_REPAIRS = (
    "The node starts with these corrupt tables. It repairs each affected key from the other replicas, if there are "
    "any, when the key is read or written. Only a new data directory removes the tables."
)
_REBUILDS = "The node starts with this log. The other replicas, if there are any, then rebuild it."
_REFUSES = "The node does not start with this damage."
_ROCKS = "rocks"


def verify(
    data_dir: Annotated[
        Path,
        typer.Argument(
            metavar="DATA_DIR", description="A stopped node's data_dir, or a backup of one.", show_default=False
        ),
    ],
    engine: EngineOption = "lsm",
    output: OutputOption = Output.TABLE,
) -> None:
    """Check all data of a stopped node for corruption without modifying it.

    The node cannot start while the check runs. The command exits with status 1 if a file is corrupt or missing.
    """
    reports: list[FileReport] = []
    with report_errors(output, unusable=EXIT_USAGE), _verification(data_dir, engine) as results:
        for report in results:
            reports.append(report)
            if output is Output.TABLE and report.state != "other":
                _print_report(report)
        if all(report.state == "other" for report in reports) and _IDENTITY not in [each.name for each in reports]:
            raise ConfigError(f"{data_dir} contains no log, table or manifest; name a node's data_dir")
    is_corrupt = any(report.state == "damaged" for report in reports)
    if output is Output.JSON:
        _print_object(data_dir, reports, not is_corrupt)
    else:
        _print_sum(reports)
    if is_corrupt:
        raise typer.Exit(EXIT_ERROR)


@contextmanager
def _verification(data_dir: Path, engine: str) -> Generator[Iterator[FileReport]]:
    if is_dir(data_dir / _ROCKS):
        raise ConfigError(f"{data_dir} contains a RocksDB database, which verifies itself at start-up and on each read")
    tools = engine_tools(engine)
    with closing(OfflineFolder(data_dir)) as folder:
        yield verify_directory(folder, tools)


def _print_report(report: FileReport) -> None:
    width = console().width
    head = f"{report.state:<8}  {report.name:<17}  {report.size_bytes:>11,}  "
    holds = report.holds or ("see below" if report.damage else "")
    say("\n".join(wrap(holds, width, initial_indent=head, subsequent_indent=" " * len(head)) or [head.rstrip()]))
    print_damage(report.damage, width)
    for note in report.notes:
        say("\n".join(wrap(note, width, initial_indent="  ", subsequent_indent="    ")))


def _print_sum(reports: list[FileReport]) -> None:
    counts = {state: sum(report.state == state for report in reports) for state in ("ok", "damaged", "leftover")}
    size_bytes = sum(report.size_bytes for report in reports if report.state != "other")
    others = [report.name for report in reports if report.state == "other"]
    say(f"\n{', '.join(f'{count} {state}' for state, count in counts.items())}; {size_bytes:,} bytes")
    for line in wrap(f"not engine files: {', '.join(others)}", console().width) if others else ():
        say(line)
    if counts["damaged"]:
        has_lost_records = any(isinstance(each, LostRecords) for report in reports for each in report.damage)
        outcome = _REFUSES if not can_start(reports) else _REBUILDS if has_lost_records else _REPAIRS
        advice = f"{outcome} {RECOVERY_ADVICE}"
        say("\n" + "\n".join(wrap(advice, console().width)))


def _print_object(data_dir: Path, reports: list[FileReport], passes: bool) -> None:
    print_json(
        {
            "data_dir": str(data_dir),
            "passes": passes,
            "files": [
                {
                    "name": report.name,
                    "kind": report.kind,
                    "state": report.state,
                    "size_bytes": report.size_bytes,
                    "holds": report.holds,
                    "damage": [{"offset": each.offset, "what": each.what} for each in report.damage],
                    "notes": list(report.notes),
                }
                for report in reports
            ],
        }
    )
