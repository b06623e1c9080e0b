"""The ``kvbus`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvbus import __version__
from kvbus.cli.cluster import autoscale, keygen, keyspace, local, members, node
from kvbus.cli.cluster.init.command import init
from kvbus.cli.connection import choose_key
from kvbus.cli.data import keys, scan, watch
from kvbus.cli.demo.command import demo
from kvbus.cli.error_handling import one_line_for_each_error, open_closed_streams
from kvbus.cli.faults import check_history, link_faults, partition, pause, torture
from kvbus.cli.faults.lab import command as lab
from kvbus.cli.help_format import show_plainly
from kvbus.cli.status import check, ring
from kvbus.cli.status import command as status
from kvbus.cli.status.top.command import top
from kvbus.cli.storage import inspection, maintenance, verification
from kvbus.cli.suggestions import SuggestingGroup
from kvbus.cli.transfer import dump, load

app = typer.Typer(
    cls=SuggestingGroup,
    help="A distributed key-value store that stays available and says what a reply is worth.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
_DATA = "Data"
_NODES = "Nodes"
_STORAGE = "Storage"
_FAULTS = "Faults on purpose, and proofs"
app.command(rich_help_panel=_DATA)(keys.put)
app.command(rich_help_panel=_DATA)(keys.get)
app.command(rich_help_panel=_DATA)(keys.delete)
app.command(rich_help_panel=_DATA)(keys.cas)
app.command(rich_help_panel=_DATA)(keys.incr)
app.command(rich_help_panel=_DATA)(keys.touch)
app.command(rich_help_panel=_DATA)(scan.scan)
app.command(rich_help_panel=_DATA)(watch.watch)
app.command(rich_help_panel=_DATA)(load.load)
app.command(rich_help_panel=_DATA)(dump.dump)
app.command(rich_help_panel=_NODES)(status.status)
app.command(rich_help_panel=_NODES)(check.check)
app.command(rich_help_panel=_NODES)(top)
app.command(rich_help_panel=_NODES)(ring.ring)
app.add_typer(keyspace.app, name="keyspace", rich_help_panel=_NODES)
app.command(rich_help_panel=_NODES)(members.leave)
app.command(rich_help_panel=_NODES)(members.weight)
app.command(rich_help_panel=_NODES)(autoscale.autoscale)
app.command(rich_help_panel=_NODES)(init)
app.command(rich_help_panel=_NODES)(node.node)
app.command(rich_help_panel=_NODES)(keygen.keygen)
app.command("check-config", rich_help_panel=_NODES)(node.check_config)
app.command(rich_help_panel=_NODES)(demo)
local.app.command()(members.add)
app.add_typer(local.app, name="cluster", rich_help_panel=_NODES)
app.command(rich_help_panel=_STORAGE)(maintenance.flush)
app.command(rich_help_panel=_STORAGE)(maintenance.compact)
app.command(rich_help_panel=_STORAGE)(maintenance.repair)
app.command(rich_help_panel=_STORAGE)(inspection.inspect)
app.command(rich_help_panel=_STORAGE)(verification.verify)
app.command(rich_help_panel=_FAULTS)(partition.partition)
app.add_typer(link_faults.app, name="fault", rich_help_panel=_FAULTS)
app.command(rich_help_panel=_FAULTS)(partition.heal)
app.command(rich_help_panel=_FAULTS)(pause.pause)
app.command(rich_help_panel=_FAULTS)(pause.resume)
app.add_typer(lab.app, name="lab", rich_help_panel=_FAULTS)
app.command(rich_help_panel=_FAULTS)(torture.torture)
app.command("check-history", rich_help_panel=_FAULTS)(check_history.check_history)
show_plainly(app)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"kvbus {__version__}")
        raise typer.Exit


@app.callback()
def common_options(
    show: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
    key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Your key, for a cluster that has keys (or the variable KVBUS_KEY)."),
    ] = None,
) -> None:
    """Apply the options that are common to all commands."""
    choose_key(key)


def main() -> None:
    """Run the command line."""
    open_closed_streams()
    with one_line_for_each_error():
        app()
