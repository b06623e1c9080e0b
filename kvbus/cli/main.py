"""The ``kvbus`` command."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated

import typer

from kvbus import __version__
from kvbus.cli.backup.create import backup
from kvbus.cli.backup.listing import backups
from kvbus.cli.backup.restore import restore
from kvbus.cli.cluster import autoscale, keygen, keyspace, local, members, node
from kvbus.cli.cluster.init.command import init
from kvbus.cli.connection import choose_key
from kvbus.cli.data import keys, scan, txn, watch
from kvbus.cli.demo.command import demo
from kvbus.cli.error_handling import one_line_for_each_error, open_closed_streams
from kvbus.cli.faults import check_history, link_faults, partition, pause, torture
from kvbus.cli.faults.lab import command as lab
from kvbus.cli.help_format import use_plain_help
from kvbus.cli.serve.gateway import gateway
from kvbus.cli.status import check, ring
from kvbus.cli.status import command as status
from kvbus.cli.status.top.command import top
from kvbus.cli.storage import inspection, maintenance, verification
from kvbus.cli.suggestions import SuggestingGroup
from kvbus.cli.transfer import dump, load

_HELP = """A distributed key-value store with AP and CP (Raft) keyspaces.

Take a tour with "kvbus demo", or start a local cluster and use it:

  kvbus cluster up --dir /tmp/kv
  kvbus put greeting hello --dir /tmp/kv
  kvbus get greeting --dir /tmp/kv
"""
app = typer.Typer(
    cls=SuggestingGroup,
    help=_HELP,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _add_panel(title: str, commands: Mapping[str, tuple[Callable[..., None] | typer.Typer, str]]) -> None:
    """Register commands and groups under one help panel. Each summary must fit on one line at 80 columns."""
    for name, (command, summary) in commands.items():
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name, short_help=summary, rich_help_panel=title)
        else:
            app.command(name, short_help=summary, rich_help_panel=title)(command)


local.app.command()(members.add)
_add_panel(
    "Get started",
    {
        "demo": (demo, "Take a guided tour on a temporary cluster."),
        "cluster": (local.app, "Start (cluster up) and manage a local cluster."),
    },
)
_add_panel(
    "Read and write data",
    {
        "put": (keys.put, "Set the value of a key."),
        "get": (keys.get, "Get the value of a key."),
        "delete": (keys.delete, "Delete a key, or all keys with a prefix."),
        "cas": (keys.cas, "Compare and swap a value (CP keyspaces)."),
        "incr": (keys.incr, "Increment a counter (CP keyspaces)."),
        "txn": (txn.txn, "Read and write keys atomically (CP keyspaces)."),
        "touch": (keys.touch, "Set a key's TTL."),
        "scan": (scan.scan, "List keys, optionally by prefix."),
        "watch": (watch.watch, "Print changes to keys as they happen."),
        "load": (load.load, "Import JSON, CSV, or an etcd or Consul export."),
        "dump": (dump.dump, "Export keys and values as JSON lines or CSV."),
    },
)
_add_panel(
    "Monitor a cluster",
    {
        "status": (status.status, "Show the state of the nodes and keyspaces."),
        "check": (check.check, "Run a health check; exit with status 1 on problems."),
        "top": (top, "Show live throughput, latency and repairs."),
        "ring": (ring.ring, "Show which nodes own each partition."),
    },
)
_add_panel(
    "Deploy and manage a cluster",
    {
        "init": (init, "Generate the files for a multi-machine cluster."),
        "node": (node.node, "Run one node in the foreground."),
        "gateway": (gateway, "Serve Redis clients and an HTTP API."),
        "check-config": (node.check_config, "Validate a node's configuration file."),
        "keygen": (keygen.keygen, "Create or rotate credentials."),
        "leave": (members.leave, "Decommission or force-remove a node."),
        "weight": (members.weight, "Change a node's share of the data."),
        "replicas": (members.replicas, "Raise the replication factor or add a data centre."),
        "autoscale": (autoscale.autoscale, "Add and remove nodes as the load changes."),
        "keyspace": (keyspace.app, "Add, change or drop a keyspace."),
    },
)
_add_panel(
    "Back up and restore",
    {
        "backup": (backup, "Back up a running cluster to a directory or to S3."),
        "backups": (backups, "List and verify backups."),
        "restore": (restore, "Restore a backup into a cluster of any size."),
    },
)
_add_panel(
    "Maintain storage",
    {
        "flush": (maintenance.flush, "Flush memtables to disk."),
        "compact": (maintenance.compact, "Compact all tables into one level."),
        "repair": (maintenance.repair, "Run anti-entropy repair now."),
        "inspect": (inspection.inspect, "Show the contents of storage files."),
        "verify": (verification.verify, "Check a stopped node's data for corruption."),
    },
)
_add_panel(
    "Inject faults and test",
    {
        "partition": (partition.partition, "Create a network partition between nodes."),
        "heal": (partition.heal, "Remove all network partitions and injected faults."),
        "pause": (pause.pause, "Suspend a local node (SIGSTOP)."),
        "resume": (pause.resume, "Resume a paused node (SIGCONT)."),
        "torture": (torture.torture, "Simulate clusters under random faults."),
        "check-history": (check_history.check_history, "Check a recorded history for consistency violations."),
        "fault": (link_faults.app, "Drop, delay, duplicate or hold messages between nodes."),
        "lab": (lab.app, "Test nodes in Linux network namespaces (needs root)."),
    },
)
use_plain_help(app)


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
        typer.Option(metavar="FILE", help="Credentials file for a secured cluster (or set KVBUS_KEY)."),
    ] = None,
) -> None:
    """Apply the options that are common to all commands."""
    choose_key(key)


def main() -> None:
    """Run the command line."""
    open_closed_streams()
    with one_line_for_each_error():
        app()
