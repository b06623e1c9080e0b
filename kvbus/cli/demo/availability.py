"""The demo's availability table: the replies that clients received in each situation, by keyspace mode."""

from collections.abc import Callable

from rich.console import Console
from rich.table import Table

from kvbus.cli.demo.results import check
from kvbus.client import GetReply, PutReply
from kvbus.errors import ClientError

KEYSPACES = {"AP": "default", "CP": "bank"}
"""The demo's keyspaces, by mode."""
_SITUATIONS = ("one node down", "minority side", "majority side")

type Request = Callable[[], PutReply | GetReply]


class AvailabilityTable:
    """A record of the replies for each mode and situation. A cell stays empty if no request was made."""

    def __init__(self) -> None:
        self._outcomes: dict[tuple[str, str], list[str]] = {}

    def record(self, mode: str, situation: str, request: Request) -> str:
        """Run a request, record its outcome and return the outcome as text."""
        text = describe_outcome(request)
        self._outcomes.setdefault((mode, situation), []).append(text)
        return text

    def summary(self, mode: str, situation: str) -> str:
        """Summarise the recorded outcomes for one mode and situation in a word or two."""
        outcomes = self._outcomes.get((mode, situation), [])
        refused = sum(text.startswith("rejected") for text in outcomes)
        if refused:
            return "unavailable" if refused == len(outcomes) else "partly available"
        if not outcomes:
            return ""
        return "available, degraded" if any("degraded" in text for text in outcomes) else "available"

    def show(self, console: Console) -> None:
        table = Table("mode", *_SITUATIONS, title="Availability", title_justify="left")
        for mode in KEYSPACES:
            table.add_row(mode, *(self.summary(mode, situation) for situation in _SITUATIONS))
        console.print(table)
        console.print()


def describe_outcome(request: Request) -> str:
    """Run a request and describe its outcome. Any error except a rejection with ``no_quorum`` fails the demo."""
    try:
        reply = request()
    except ClientError as error:
        check(error.code == "no_quorum" and error.definite, f"the only error is no_quorum (got: {error})")
        return f"rejected: {error.details['alive']} of {error.details['required']}"
    degraded = ", degraded" if reply.degraded else ""
    if isinstance(reply, PutReply):
        return f"ok{degraded}"
    values = f"{len(reply.values)} siblings" if len(reply.values) > 1 else reply.values[0].decode()
    return values + degraded
