"""Commands whose help names what to write, not Python's types, and breaks its paragraphs at the terminal's width."""

from __future__ import annotations

import re
from functools import partial
from inspect import cleandoc
from typing import TYPE_CHECKING, Any

from typer.core import TyperArgument, TyperCommand, TyperGroup

if TYPE_CHECKING:
    from typer import Typer

_WRITTEN = {
    "<bool>": "",
    "<str>": "TEXT",
    "<path>": "PATH",
    **dict.fromkeys(("<int>", "<float>", "<int range>", "<float range>"), "N"),
}
_LINE_BREAK = re.compile(r"(?<!\n)\n(?!\n)")


class PlainCommand(TyperCommand):
    """A command."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.help = _LINE_BREAK.sub(" ", cleandoc(self.help or ""))

    def get_params(self, ctx: Any) -> Any:
        """Return its options and arguments."""
        return _with_plain_types(super().get_params(ctx))


class PlainGroup(TyperGroup):
    """A command that has commands."""

    def get_params(self, ctx: Any) -> Any:
        """Return its own options."""
        return _with_plain_types(super().get_params(ctx))


def _with_plain_types(params: Any) -> Any:
    for param in params:
        param.display_type_rich = partial(_plain_type, param.display_type_rich, _said_of(param))
    return params


def _said_of(param: object) -> dict[str, str]:
    """Return what to say in the place of which type: an argument's name says already what to write."""
    return dict.fromkeys(_WRITTEN, "") if isinstance(param, TyperArgument) else _WRITTEN


def _plain_type(display: Any, said: dict[str, str], ctx: Any) -> Any:
    shown = display(ctx)
    return said.get(shown, shown)


def show_plainly(app: Typer) -> None:
    """Have all commands under ``app`` show their help so."""
    for command in app.registered_commands:
        command.cls = PlainCommand
    for group in app.registered_groups:
        group.cls = PlainGroup
        if group.typer_instance is not None:
            show_plainly(group.typer_instance)
