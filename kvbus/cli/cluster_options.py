"""The connection options ``--dir`` and ``--connect``, which a command receives as one argument."""

import os
from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from pathlib import Path
from typing import Annotated, NamedTuple, cast

import typer

from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ConfigError

_PANEL = "Connection"
_URL_SCHEME = "kvbus://"


def _read_url(connect: str | None) -> tuple[str | None, dict[str, object]]:
    """Return the keyspace that a cluster URL names, if any, and the URL's options. A list of addresses has neither."""
    if connect is None or not connect.startswith(_URL_SCHEME):
        return None, {}
    from kvbus.client.url import parse_url, split_options

    keyspace, (location, options) = parse_url(connect).keyspace, split_options(connect)
    return keyspace if location.removeprefix(_URL_SCHEME).partition("/")[2] else None, dict(options)


def _apply_url(context: typer.Context, connect: str | None) -> str | None:
    """Make the keyspace and the timeout of a cluster URL the defaults of the command's options."""
    url = connect or (os.environ.get("KVBUS_CONNECT") if context.params.get("folder") is None else None)
    try:
        keyspace, defaults = _read_url(url)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    # If --ks has no default, its absence has a meaning. For example, a URL must not make a backup partial.
    has_default = any(each.name == "ks" and isinstance(each.default, str) for each in context.command.params)
    if has_default and keyspace is not None:
        defaults["ks"] = keyspace
    context.default_map = defaults
    return connect


_OPTIONS = {
    "folder": Annotated[
        Path | None,
        typer.Option(
            "--dir",
            description="Directory of a local cluster (or set KVBUS_DIR).",
            rich_help_panel=_PANEL,
            is_eager=True,
        ),
    ],
    "connect": Annotated[
        str | None,
        typer.Option(
            "--connect",
            metavar="tcp://HOST:PORT[,…]",
            description="Node addresses to try, in order, or a kvbus:// URL (or set KVBUS_CONNECT).",
            callback=_apply_url,
            is_eager=True,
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

    def url_keyspace(self) -> str | None:
        """Return the keyspace that the cluster URL names, if any."""
        return _read_url(self.or_environment().connect)[0]

    def default_keyspace(self) -> str:
        """Return the keyspace of the cluster URL, or else the default keyspace."""
        return self.url_keyspace() or DEFAULT_KEYSPACE

    def failure_timeout_ms(self) -> int:
        """Return the ``failure_timeout_ms`` of the cluster URL, or the default."""
        options = _read_url(self.or_environment().connect)[1]
        return cast("int", options.get("failure_timeout_ms", DEFAULT_FAILURE_TIMEOUT_MS))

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
