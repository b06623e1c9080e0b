"""The ``kvbus demo`` command, which runs the tour in under a minute."""

from collections.abc import Sequence
from time import perf_counter
from typing import Annotated, Literal

import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from kvbus.cli.demo import basics, cart, network_partition, scale, sloppy_quorum, switch, transfer
from kvbus.cli.demo.availability import KEYSPACES, AvailabilityTable
from kvbus.cli.demo.results import Measurement
from kvbus.cli.output import Output, report_errors
from kvbus.local.temporary import TemporaryCluster
from kvbus.system.shell_quoting import own_command


def demo(
    scene: Annotated[
        Literal["all", "scale"],
        typer.Argument(description='Use "all" for the main tour, or "scale" to see autoscaling.'),
    ] = "all",
) -> None:
    """Run a guided tour on a temporary local cluster.

    The tour loads data, makes concurrent updates, kills and restarts a node, creates a network partition, merges a
    shopping cart, transfers money in a transaction, switches a keyspace from AP to CP, and finally kills
    all owners of a key.
    """
    console = Console()
    started_at = perf_counter()
    with report_errors(Output.TABLE):
        measured = scale.run(console) if scene == "scale" else _all(console, started_at)
        _show(console, [*measured, Measurement("total demo time", f"{perf_counter() - started_at:.1f} s")])
        console.print(
            f"\nStart your own cluster:  {own_command()} cluster up --dir /tmp/kv", markup=False, highlight=False
        )


def _all(console: Console, started_at: float) -> list[Measurement]:
    console.print("[bold]kvbus[/]: three nodes on this machine, N=3 R=2 W=2, every write fsynced to disk")
    availability = AvailabilityTable()
    keyspaces = {name: {"mode": mode.lower()} for mode, name in KEYSPACES.items()}
    with TemporaryCluster(
        3,
        {
            **keyspaces,
            transfer.KEYSPACE: transfer.SETTINGS,
            cart.KEYSPACE: cart.SETTINGS,
            switch.KEYSPACE: switch.SETTINGS,
        },
    ) as cluster:
        measured = [Measurement("three nodes ready after", f"{perf_counter() - started_at:.1f} s")]
        measured += basics.load_and_verify(cluster, console)
        measured += basics.siblings(cluster, console)
        measured += basics.kill_node(cluster, console, availability)
        measured += basics.restart_node(cluster, console)
        measured += network_partition.run(cluster, console, availability)
        measured += transfer.run(cluster, console)
        measured += switch.run(cluster, console)
    return measured + sloppy_quorum.run(console)


def _show(console: Console, measured: Sequence[Measurement]) -> None:
    table = Table("measurement", "result", title="Measurements", title_justify="left")
    for row in measured:
        table.add_row(row.what, escape(row.figure))
    console.print(table)
