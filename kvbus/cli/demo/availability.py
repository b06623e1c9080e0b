"""Who answered: what the demo's clients were told in each situation, by the keyspace's mode."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from rich.console import Console
from rich.table import Table

from kvbus.cli.demo.results import check
from kvbus.client import GetReply, PutReply
from kvbus.errors import ClientError

KEYSPACES = {"AP": "default", "CP": "bank"}
"""The demo's keyspaces, by mode."""
_SITUATIONS = ("a server down", "cut-off minority", "majority")

Ask: TypeAlias = Callable[[], PutReply | GetReply]


class Answered:
    """The closing table: a cell is filled by what was told there, and stays empty where nobody asked."""

    def __init__(self) -> None:
        self._told: dict[tuple[str, str], list[str]] = {}

    def ask(self, mode: str, situation: str, ask: Ask) -> str:
        """Ask, note the answer for the table, and return it as text."""
        text = told(ask)
        self._told.setdefault((mode, situation), []).append(text)
        return text

    def summary(self, mode: str, situation: str) -> str:
        """Return in a word or two what was told there."""
        found = self._told.get((mode, situation), [])
        refused = sum(text.startswith("refused") for text in found)
        if refused:
            return "refuses" if refused == len(found) else "refuses some"
        if not found:
            return ""
        return "answers, degraded" if any("degraded" in text for text in found) else "answers"

    def show(self, console: Console) -> None:
        """Print the table."""
        table = Table("mode", *_SITUATIONS, title="Who answered", title_justify="left")
        for mode in KEYSPACES:
            table.add_row(mode, *(self.summary(mode, situation) for situation in _SITUATIONS))
        console.print(table)
        console.print()


def told(ask: Ask) -> str:
    """Ask, and put the answer into words; all that may be refused is a quorum that is not there, definitely."""
    try:
        reply = ask()
    except ClientError as error:
        check(error.code == "no_quorum" and error.definite, f"only a quorum that is not there is refused, not {error}")
        return f"refused: {error.details['alive']} of {error.details['required']}"
    degraded = ", degraded" if reply.degraded else ""
    if isinstance(reply, PutReply):
        return f"ok{degraded}"
    values = f"{len(reply.values)} siblings" if len(reply.values) > 1 else reply.values[0].decode()
    return values + degraded
