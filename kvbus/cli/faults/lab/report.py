"""The report of the lab's scenario: its observations, measured durations and checks."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from kvbus.cli.output import Output, print_json, say, table
from kvbus.client import GetReply, PutReply
from kvbus.errors import ClientError, KvbusError, NoQuorum
from kvbus.system.byte_text import readable

Outcome = PutReply | GetReply | ClientError


class LabFailed(KvbusError):
    """The cluster did not behave as the scenario expects."""


def check(condition: bool, claim: str) -> None:
    """Raise ``LabFailed`` unless an expectation of the scenario holds."""
    if not condition:
        raise LabFailed(f"check failed: {claim}")


def verdict(outcome: Outcome) -> str:
    """Return the result of a request: ``ok``, ``degraded`` or its error code."""
    if isinstance(outcome, ClientError):
        return outcome.code
    return "degraded" if outcome.degraded else "ok"


@dataclass(frozen=True, kw_only=True, slots=True)
class Observation:
    """One request or probe and its result. ``ms`` is the request's latency, and None for a probe."""

    network: str
    tried: str
    through: str
    answer: str
    ms: float | None


@dataclass(frozen=True, kw_only=True, slots=True)
class Measurement:
    """A measured duration. ``name`` is its key in JSON, and ``what`` is its label in the table."""

    name: str
    what: str
    seconds: float


@dataclass(slots=True)
class Report:
    """The observations and measurements of one run, in chronological order."""

    seen: list[Observation] = field(default_factory=list[Observation])
    measured: list[Measurement] = field(default_factory=list[Measurement])

    def measure(self, name: str, what: str, seconds: float) -> None:
        self.measured.append(Measurement(name=name, what=what, seconds=seconds))

    def show(self, names: Sequence[str], output: Output) -> None:
        """Print the report as two tables or as one JSON object."""
        if output is Output.JSON:
            durations = {row.name: round(row.seconds, 3) for row in self.measured}
            print_json({"nodes": list(names), "seen": [asdict(row) for row in self.seen], "seconds": durations})
            return
        say("")
        table(["network", "operation", "through", "result", "ms"], self._rows(), wrapped=["result"])
        if self.measured:
            say("")
            table(["measurement", "seconds"], [[row.what, f"{row.seconds:.2f}"] for row in self.measured])

    def _rows(self) -> list[list[str]]:
        """Return the table rows. The state of the network appears only in rows where it changes."""
        before = [None, *(row.network for row in self.seen)]
        return [
            [
                "" if row.network == last else row.network,
                row.tried,
                row.through,
                row.answer,
                "" if row.ms is None else f"{row.ms:.1f}",
            ]
            for row, last in zip(self.seen, before, strict=False)
        ]


def answer_text(outcome: Outcome) -> str:
    """Format an outcome for the report."""
    if isinstance(outcome, NoQuorum):
        alive, required = outcome.details["alive"], outcome.details["required"]
        return f"refused (no_quorum): {alive} of {required} reachable, not applied"
    if isinstance(outcome, ClientError):
        fate = "the request was not applied" if outcome.definite else "the outcome is unknown"
        return f"{outcome.code}: {fate}"
    verdict_text = verdict(outcome)
    if outcome.degraded:
        verdict_text += f", {outcome.acks} copy" if outcome.acks == 1 else f", {outcome.acks} copies"
    if isinstance(outcome, GetReply):
        values = " ".join(readable(value) for value in sorted(outcome.values))
        verdict_text += f": {values}" if len(outcome.values) < 2 else f": {values} (siblings)"
    return verdict_text
