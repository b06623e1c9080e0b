"""Lazy loading of commands, so that each command imports only the modules that it needs."""

from __future__ import annotations

from importlib import import_module
from typing import Any, ClassVar

import typer
from typer.core import TyperCommand
from typer.main import get_group

from kvbus.cli.cluster_options import add_cluster_options
from kvbus.cli.help_format import use_plain_help
from kvbus.cli.plain_values import convert_plain_values
from kvbus.cli.suggestions import SuggestingGroup


class LazyGroup(SuggestingGroup):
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
        """Find and import the command that ``args`` begins with."""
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
