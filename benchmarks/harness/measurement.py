"""The types that describe benchmark scenarios, samples and systems under test."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol, cast

KEYS = 100_000
VALUE_BYTES = 100
BATCH_KEYS = 128
"""The keys in one ``put_many`` or ``get_many``. This is etcd's default limit for a transaction."""
WARMUP_SECONDS = 0.3
# An open-loop load sends requests at random times, at this average rate per second, without waiting for replies.
OPEN_LOOP_RATE = 300
OPEN_LOOP_PUT_SHARE = 0.3
OPEN_LOOP_KEYS = 20_000
# The run fails if a measurement overruns its duration by more than this.
GRACE_SECONDS = 20.0

SystemName = Literal["kvbus", "kvbus CP", "kvbus tags", "kvbus --create", "kvbus secured", "etcd", "redis"]
Op = Literal["put", "get", "put_many", "get_many", "txn", "scan", "incr"]
Way = Literal["packed", "bare DEALERs", "gateway", "small clients", "blocking", "no pipelining"]
"""How requests are sent to kvbus.

- ``packed``: The Python client packs the operations from one iteration of the event loop into one frame.
- ``bare DEALERs``: The load generator uses plain sockets, as a client in any language could.
- ``gateway``: The load generator sends pipelined Redis commands to ``kvbus gateway``.
- ``small clients``: Each operation in flight belongs to a separate client, which routes as the Python client does.
- ``blocking``: The blocking Python client sends one request at a time.
- ``no pipelining``: Each command in flight has its own connection to ``kvbus gateway``.
"""


def display_name(name: str) -> str:
    """Return the name of a scenario or target for printed output. JSON output keeps the original name."""
    return name.replace("bare DEALERs", "plain sockets").replace("no pipelining", "gateway without pipelining")


class BenchmarkError(Exception):
    """A system cannot be started or measured. The message names the fix if there is one."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A closed-loop workload with ``outstanding`` operations in flight. ``way`` applies only to kvbus."""

    system: SystemName
    op: Op
    outstanding: int
    way: Way = "packed"

    @property
    def label(self) -> str:
        """The scenario's display name, such as ``kvbus put, blocking``."""
        workload = f"{self.system} {self.op}"
        return workload if self.way == "packed" else f"{workload}, {display_name(self.way)}"


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one measurement. The throughput counts each key of a batch, and the latencies are per call."""

    ops_per_second: float
    p50_us: float
    p99_us: float
    errors: int = 0
    last_error: str = ""

    @classmethod
    def of(cls, latencies_us: Sequence[float], seconds: float, errors: int = 0, last_error: str = "") -> Sample:
        """Summarize the latencies of the completed operations. Throughput and percentiles are 0 if there are none."""
        ordered = sorted(latencies_us)
        count = len(ordered)
        if not count:
            return cls(0.0, 0.0, 0.0, errors, last_error)
        return cls(count / seconds, ordered[count // 2], ordered[count * 99 // 100], errors, last_error)

    @classmethod
    def from_map(cls, fields: Mapping[str, object]) -> Sample:
        """Parse the output of a load generator.

        Raises:
            BenchmarkError: A field is missing or is not a number.
        """
        figures: list[float] = []
        for name in ("ops_per_second", "p50_us", "p99_us", "errors"):
            value = fields.get(name)
            if not isinstance(value, int | float):
                raise BenchmarkError(f"the load generator printed no {name}: {dict(fields)!r}")
            figures.append(value)
        ops_per_second, p50_us, p99_us, errors = figures
        return cls(ops_per_second, p50_us, p99_us, int(errors), str(fields.get("last_error", "")))


@dataclass(frozen=True, slots=True)
class DiskResult:
    """The result of one slow-disk case for one system."""

    case: str
    system: SystemName
    gets: Sample
    puts: Sample


def parse_open_loop(fields: Mapping[str, object]) -> tuple[Sample, Sample]:
    """Parse the output of an open-loop load generator into the samples of the gets and of the puts."""
    gets, puts = (Sample.from_map(cast("Mapping[str, object]", fields.get(op, {}))) for op in ("get", "put"))
    return gets, puts


class System(Protocol):
    """A system under test, which consists of servers and a load generator."""

    name: SystemName

    def missing(self) -> str | None:
        """Return a message that names the missing software and how to install it, or None if nothing is missing."""
        ...

    def start(self) -> None:
        """Start the servers, wait until they are ready, and write every key once."""
        ...

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        """Run a scenario for ``seconds``, after a short warm-up that is not measured."""
        ...

    def process_ids(self) -> list[int]:
        """Return the servers' process ids."""
        ...
