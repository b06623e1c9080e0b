"""The consent that a command needs before it deletes data or changes a guarantee."""

import sys

import typer

from kvbus.errors import ConfigError


def require_terminal(action: str) -> None:
    """Raise ``ConfigError`` if nobody can be asked. Input from a pipe or a file is no answer."""
    if not sys.stdin.isatty():
        raise ConfigError(f"nothing was changed; add --yes to {action}")


def confirm(question: str, action: str) -> None:
    """Ask ``question``, and raise ``ConfigError`` unless the answer is yes. ``--yes`` would allow ``action``."""
    require_terminal(action)
    if not typer.confirm(question, default=False, err=True):
        raise ConfigError("nothing was changed")
