"""``kvbus partition`` and ``kvbus heal``: create network partitions and remove all injected faults."""

from __future__ import annotations

from typing import Annotated

import typer

from kvbus.cli.faults.fault_requests import broadcast, current_and_former_members, failures, members, require_accepted
from kvbus.cli.options import ConnectOption, FolderOption, OutputOption
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_stderr, report_errors, say
from kvbus.core.faults.partition_spec import parse_partition

SidesArgument = Annotated[
    str,
    typer.Argument(
        metavar="SIDES",
        help='The sides ("n1 | n2,n3"), one direction ("n1 -> n2"), or a single node to isolate ("n1").',
        show_default=False,
    ),
]


def partition(
    sides: SidesArgument,
    folder: FolderOption = None,
    connect: ConnectOption = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """Create a network partition between nodes. Network partitions add up until you run "kvbus heal".

    Both nodes of a link block its traffic. The link stays cut if one of them restarts, but not if both do.
    """
    with report_errors(output):
        nodes = members(folder, connect)
        ways = parse_partition(sides, [*nodes])
        ends = {name: nodes[name] for name in nodes if any(name in way for way in ways)}
        answers = broadcast(ends, "partition", {"sides": sides})
        took, failed = require_accepted(answers), failures(answers)
    if output is Output.JSON:
        print_json({"sides": sides, "ways": ways, "kept_by": took, "failed": failed})
    else:
        say(f"partition: {sides} (applied by {', '.join(took)})")
        say("  links go down within 2 s; run kvbus heal to remove the network partition")
        if failed:
            why = "; ".join(each["message"] for each in failed)
            print_stderr(f"kvbus: some nodes did not apply the network partition: {why}; retry when they respond")
    if failed:
        raise typer.Exit(EXIT_ERROR)


def heal(folder: FolderOption = None, connect: ConnectOption = None, output: OutputOption = Output.TABLE) -> None:
    """Remove all network partitions and injected faults from all nodes. Links recover within a few seconds."""
    with report_errors(output):
        answers = broadcast(current_and_former_members(folder, connect), "heal", {})
        healed = require_accepted(answers)
    gone = [answer.node for answer in answers if answer.is_stopped]
    # A node has no faults to remove if it is not running or was started without [faults] enabled.
    failed = [each for each in failures(answers) if each["code"] != "unsupported" and each["node"] not in gone]
    if output is Output.JSON:
        print_json({"healed": healed, "not_running": gone, "failed": failed})
    else:
        say(f"healed: {', '.join(healed)}" + (f"; not running: {', '.join(gone)}" if gone else ""))
        if failed:
            why = "; ".join(each["message"] for each in failed)
            print_stderr(f"kvbus: some nodes were not healed: {why}; retry when they respond")
    if failed:
        raise typer.Exit(EXIT_ERROR)
