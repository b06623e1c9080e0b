"""``kvbus check``: is the cluster whole? For scripts and monitoring."""

from __future__ import annotations

import typer

from kvbus.cli.connection import connected
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    ConnectOption,
    DeadlineOption,
    FolderOption,
    OutputOption,
)
from kvbus.cli.output import EXIT_ERROR, Output, failures_shown, print_json, say
from kvbus.cli.status.findings import findings
from kvbus.cli.status.survey import survey
from kvbus.core.keyspace import DEFAULT_KEYSPACE


def check(
    folder: FolderOption = None,
    connect: ConnectOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Say what is wrong, one line each, and end with 1; or say ok.

    Wrong is a member that is down or suspect, a link that is cut, a keyspace that refuses keys, copies that are
    missing.
    """
    with failures_shown(output), connected(folder, connect, DEFAULT_KEYSPACE) as link:
        found = survey(link, deadline_ms)
        wrong = findings(found)
    if output is Output.JSON:
        print_json({"cluster": found.hello["cluster"], "ok": not wrong, "findings": [each._asdict() for each in wrong]})
    elif wrong:
        for each in wrong:
            say(each.message)
    else:
        say(f"ok: all {len(found.members)} nodes of {found.hello['cluster']} are up, and no copy is missing")
    if wrong:
        raise typer.Exit(EXIT_ERROR)
