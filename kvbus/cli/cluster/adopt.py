"""``kvbus adopt``: mark a restored or copied data directory. See :mod:`kvbus.node.backup.adoption`."""

import os
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from kvbus.cli.cluster.node import ConfigOption
from kvbus.cli.output import Output, report_errors, say
from kvbus.config.loader import load_config
from kvbus.errors import ConfigError
from kvbus.node.backup.adoption import adopt_directory
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.system.paths import is_dir


def adopt(
    config: ConfigOption,
    token: Annotated[
        str,
        typer.Option(
            metavar="WORD",
            description="Any word, which must be the same on all nodes and new for each restore. It is not a secret.",
            show_default=False,
        ),
    ],
) -> None:
    """Prepare a stopped node whose whole cluster was restored or copied from disk snapshots.

    Run this command on every node before you start it. The nodes can then start in any order. They use the addresses in
    their configuration files, wait for each other, raise the revisions of CP keyspaces and refuse the nodes of the
    original cluster. Repeating the command with the same token changes nothing.
    """
    with report_errors(Output.TABLE):
        if not (word := token.strip()):
            raise ConfigError("--token is empty; choose a word for this restore, and use it on all nodes")
        settings = load_config(config, os.environ)
        if not is_dir(Path(settings.data_dir)):
            raise ConfigError(
                f"[node] data_dir {settings.data_dir!r} is not a directory; restore the node's data there"
            )
        with closing(OsDisk(settings.data_dir)) as disk:
            is_new = adopt_directory(disk, settings, word)
    if is_new:
        say(f"{settings.name} is adopted. Adopt the other members with the same token, and start all nodes.")
    else:
        say(f"{settings.name} was already adopted with this token, so nothing changed. Each restore needs a new token.")
