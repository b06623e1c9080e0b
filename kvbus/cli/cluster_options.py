"""The connection options ``--dir`` and ``--connect``, which a command receives as one argument."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

_PANEL = "Connection"
_OPTIONS = {
    "folder": Annotated[
        Path | None,
        typer.Option("--dir", help="Directory of a local cluster (or set KVBUS_DIR).", rich_help_panel=_PANEL),
    ],
    "connect": Annotated[
        str | None,
        typer.Option(
            "--connect",
            metavar="tcp://HOST:PORT[,…]",
            help="Node addresses to try, in order (or set KVBUS_CONNECT).",
            rich_help_panel=_PANEL,
        ),
    ],
}


class ClusterOptions(NamedTuple):
    """The values of ``--dir`` and ``--connect``. If both are given, ``--connect`` takes precedence."""

    folder: Path | None = None
    connect: str | None = None

    def or_environment(self) -> ClusterOptions:
        """Return the options, or their environment variables if neither option is given."""
        if self != FROM_ENVIRONMENT:
            return self
        folder = os.environ.get("KVBUS_DIR")
        return ClusterOptions(Path(folder) if folder else None, os.environ.get("KVBUS_CONNECT") or None)

    def local_folder(self) -> Path | None:
        """Return the directory of the local cluster that the options or the environment select, if any."""
        folder, connect = self.or_environment()
        return folder if connect is None else None


FROM_ENVIRONMENT = ClusterOptions()


def add_cluster_options(app: typer.Typer) -> None:
    """Give both options to each command under ``app`` that declares ``cluster: ClusterOptions = FROM_ENVIRONMENT``."""
    for command in app.registered_commands:
        if command.callback and command.callback.__annotations__.get("cluster") in (ClusterOptions, "ClusterOptions"):
            command.callback = _with_options(command.callback)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            add_cluster_options(group.typer_instance)


def _with_options(command: Callable[..., object]) -> Callable[..., object]:
    """Wrap ``command`` in a function whose signature, which Typer reads, has the options in place of ``cluster``."""

    @wraps(command)
    def run(*, folder: Path | None, connect: str | None, **others: object) -> object:
        return command(cluster=ClusterOptions(folder, connect), **others)

    declared = signature(command, eval_str=True)
    parameters: list[Parameter] = []
    for each in declared.parameters.values():
        if each.name == "cluster":
            parameters += [each.replace(name=name, default=None, annotation=kind) for name, kind in _OPTIONS.items()]
        else:
            parameters.append(each)
    vars(run)["__signature__"] = declared.replace(parameters=parameters)
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    return run
