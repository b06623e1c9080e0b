"""Lazy loading of commands, so that each command imports only the modules that it needs."""

from importlib import import_module
from typing import Any, ClassVar

import typer
from typer.core import TyperCommand
from typer.main import get_group

from kvbus.cli.cluster_options import add_cluster_options
from kvbus.cli.help_format import PlainGroup, use_plain_help
from kvbus.cli.plain_values import convert_plain_values

_SUGGESTIONS = {
    **dict.fromkeys(("set", "write"), "put"),
    **dict.fromkeys(("read", "cat", "exists", "ttl", "pttl"), "get"),
    **dict.fromkeys(("expire", "pexpire", "persist", "renew"), "touch"),
    **dict.fromkeys(("del", "rm", "unlink"), "delete"),
    **dict.fromkeys(("keys", "ls", "list", "dbsize"), "scan"),
    **dict.fromkeys(("mset", "import"), "load"),
    **dict.fromkeys(("export",), "dump"),
    **dict.fromkeys(("save", "bgsave", "snapshot"), "backup"),
    **dict.fromkeys(("info", "member", "nodes", "endpoint", "ping"), "status"),
    **dict.fromkeys(("health", "healthcheck", "doctor"), "check"),
    **dict.fromkeys(("subscribe", "psubscribe"), "watch"),
    **dict.fromkeys(("monitor",), "top"),
    **dict.fromkeys(("defrag", "compaction"), "compact"),
    **dict.fromkeys(("setnx",), "cas"),
    **dict.fromkeys(("sadd",), "add"),
    **dict.fromkeys(("srem",), "remove"),
    **dict.fromkeys(("smembers",), "members"),
    **dict.fromkeys(("hset", "hdel", "set_fields"), "set-fields"),
    **dict.fromkeys(("hget", "hgetall"), "fields"),
    **dict.fromkeys(("multi",), "txn"),
    **dict.fromkeys(("help", "select", "use"), "--help"),
    **dict.fromkeys(("up", "start", "serve", "server"), "cluster up"),
    **dict.fromkeys(("down", "stop", "shutdown"), "cluster down"),
}
"""The kvbus equivalents of the Redis, etcd and shell commands that a user may type."""


class LazyGroup(PlainGroup):
    """A command group that imports a command only when the command line names it.

    Until then, a placeholder with the command's name and summary serves the help, completion and suggestions.
    """

    panels: ClassVar[dict[str, dict[str, tuple[str, str]]]] = {}
    """The commands in each help panel: the ``module:name`` of a function or ``Typer`` app, and a summary."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._sources: dict[str, str] = {}
        for title, commands in self.panels.items():
            for name, (source, summary) in commands.items():
                self._sources[name] = source
                self.add_command(TyperCommand(name, short_help=summary, rich_help_panel=title))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the options that precede the command."""
        convert_plain_values(self.get_params(ctx))
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find and import the command that ``args`` begins with, or fail with a suggestion."""
        typed = args[0].lower()
        suggestion = typed if typed in self.commands else _SUGGESTIONS.get(typed, "")
        if args[0] not in self.commands and (suggestion == "--help" or suggestion.partition(" ")[0] in self.commands):
            ctx.fail(f"No such command {args[0]!r}. Did you mean {suggestion!r}?")
        name, _, rest = super().resolve_command(ctx, args)
        if name is None:
            return None, None, rest
        command = self.load(name)
        convert_plain_values(command.get_params(ctx))
        return name, command, rest

    def load(self, name: str) -> Any:
        """Import and return the command or group called ``name``."""
        module, _, attribute = self._sources[name].partition(":")
        command = getattr(import_module(f"kvbus.cli.{module}"), attribute)
        parent = typer.Typer()
        if isinstance(command, typer.Typer):
            parent.add_typer(command, name=name)
        else:
            parent.command(name)(command)
        add_cluster_options(parent)
        use_plain_help(parent)
        return get_group(parent).commands[name]
