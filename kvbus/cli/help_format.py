"""Help formatting: placeholders such as TEXT replace Python types, and paragraphs wrap to the terminal."""

import re
from functools import partial
from inspect import cleandoc
from typing import Any

from typer import Typer
from typer.core import TyperArgument, TyperCommand, TyperGroup

from kvbus.cli.option_values import check_option_values

_PLACEHOLDERS = {
    "<bool>": "",
    "<str>": "TEXT",
    "<path>": "PATH",
    **dict.fromkeys(("<int>", "<float>", "<int range>", "<float range>"), "N"),
}
_LINE_BREAK = re.compile(r"(?<!\n)\n(?![\n ])")
"""Matches a line break inside a paragraph. It skips indented lines, which are examples and must not be joined."""


class PlainCommand(TyperCommand):
    """A command whose help uses plain placeholders and reflowed paragraphs."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.help = _LINE_BREAK.sub(" ", cleandoc(self.help or ""))

    def get_params(self, ctx: Any) -> Any:
        """Return the options and arguments with plain placeholders."""
        return _with_plain_types(super().get_params(ctx))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Check the values of the options, and parse the command line."""
        check_option_values(self, ctx, args)
        return super().parse_args(ctx, args)


class PlainGroup(TyperGroup):
    """A command group whose help uses plain placeholders."""

    def get_params(self, ctx: Any) -> Any:
        """Return the group's own options with plain placeholders."""
        return _with_plain_types(super().get_params(ctx))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Check the values of the options, and parse the command line."""
        check_option_values(self, ctx, args)
        return super().parse_args(ctx, args)


def _with_plain_types(params: Any) -> Any:
    for param in params:
        # The method is not part of Typer's public API. A version without it shows its own placeholders.
        if hasattr(param, "display_type_rich"):
            param.display_type_rich = partial(_plain_type, param.display_type_rich, _placeholders_for(param))
    return params


def _placeholders_for(param: object) -> dict[str, str]:
    """Return the placeholder for each type. Arguments get none, because their names serve that purpose."""
    return dict.fromkeys(_PLACEHOLDERS, "") if isinstance(param, TyperArgument) else _PLACEHOLDERS


def _plain_type(display: Any, placeholders: dict[str, str], ctx: Any) -> Any:
    shown = display(ctx)
    return placeholders.get(shown, shown)


def use_plain_help(app: Typer) -> None:
    """Apply this help format to all commands under ``app``."""
    for command in app.registered_commands:
        command.cls = PlainCommand
    for group in app.registered_groups:
        group.cls = PlainGroup
        if group.typer_instance is not None:
            use_plain_help(group.typer_instance)
