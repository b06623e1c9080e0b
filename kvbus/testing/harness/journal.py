"""The timeline that a failed simulated test prints: the application's calls, the faults and the warnings."""

import logging
import reprlib
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager
from itertools import chain, count
from textwrap import wrap
from typing import Any, NamedTuple, cast
from unittest.mock import patch

from kvbus.client.aio.futures import BatchOperation, FutureOperation
from kvbus.client.api.operation import Operation
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.replies import GetReply, HoldsCollection, Outcome, TxnReply
from kvbus.core.operations import KIND_OF
from kvbus.core.transaction import TXN
from kvbus.errors import ClientError

FAULT, WARNING, _CALL = "FAULT", "WARNING", ""
_LINES_PER_TAG = 30
"""Each tag has its own limit, so a flood of calls cannot push out the faults."""
_SLOW_SECONDS = 0.1
_INDENT = " " * 19
_MIN_COLUMNS, _LISTED_ITEMS = 60, 3
_CLIENT_NAMES = {"once": "id"}
"""The arguments of the client's methods whose fields in the protocol have another name."""


class Line(NamedTuple):
    """One event. Lines sort in the order of their events."""

    number: int
    at: float
    tag: str
    text: str


_SHORT_REPR = reprlib.Repr()
"""Shortens values, and sorts sets, whose order differs between processes."""
_SHORT_REPR.maxstring = _SHORT_REPR.maxother = 48
_short = _SHORT_REPR.repr


class Journal:
    """The latest events of one simulated cluster in the current test.

    Args:
        clock: Returns the virtual time.
        has_fault: Returns whether a fault is active.

    Attributes:
        has_faulted_call: Whether a fault was active while a call was in flight.
    """

    def __init__(self, clock: Callable[[], float], has_fault: Callable[[], bool]) -> None:
        self.has_faulted_call, self._has_fault = False, has_fault
        self.dead_tasks: set[Line] = set()
        self._clock, self._numbers, self._is_recording = clock, count(), False
        self._lines: defaultdict[str, deque[Line]] = defaultdict(lambda: deque(maxlen=_LINES_PER_TAG))
        self._in_flight: dict[Operation, tuple[_Client, float]] = {}

    def line(self, tag: str, text: str) -> Line:
        """Return a line for an event that happens now."""
        return Line(next(self._numbers), self._clock(), tag, text)

    def note(self, tag: str, text: str) -> None:
        self._lines[tag].append(self.line(tag, text))
        self.has_faulted_call |= tag == FAULT and bool(self._in_flight)

    def watch(self, machine: ClientMachine, name: str) -> None:
        """Record the calls of a client."""
        submit, client = machine.submit, _Client(name, machine)

        def record(operation: Operation) -> bool:
            if self._is_recording and operation.kind in KIND_OF:
                self._in_flight[operation] = client, self._clock()
                self.has_faulted_call = self.has_faulted_call or self._has_fault()
            return submit(operation)

        cast("Any", machine).submit = record

    @contextmanager
    def recording(self) -> Generator[None]:
        """Forget the earlier tests, and record calls and logged warnings during the block."""
        for collection in (self._lines, self._in_flight, self.dead_tasks):
            collection.clear()
        self.has_faulted_call = False
        handler: Any = logging.Handler(logging.WARNING)
        handler.emit = self._note_log_record
        with ExitStack() as stack:
            for kind in (Operation, FutureOperation, BatchOperation):
                stack.enter_context(patch.object(kind, "settle", self._noting(kind.settle)))
            logging.root.addHandler(handler)
            stack.callback(logging.root.removeHandler, handler)
            stack.enter_context(patch.object(self, "_is_recording", True))
            yield

    def render(self, columns: int = 120) -> str:
        """Return the timeline, wrapped for a terminal of this width. A call appears at the time of its outcome."""
        deaths, calls = sorted(self.dead_tasks)[-_LINES_PER_TAG:], self._lines[_CALL]
        rows: list[str] = []
        for line in sorted(chain(deaths, *self._lines.values())):
            if len(calls) == _LINES_PER_TAG and line is calls[0]:
                rows.append(f"{_INDENT}(ordinary calls before this line are omitted)")
            rows.append(f"{line.at:8.3f}  {line.tag:8} {line.text:.600}")
        for operation, (client, started_at) in list(self._in_flight.items())[-_LINES_PER_TAG:]:
            rows.append(f"{'':8}  PENDING  {client.name}: {_describe_call(operation)}, since {started_at:.3f}")
        width = max(columns, _MIN_COLUMNS)
        return "\n".join(part for row in rows for part in wrap(row, width, subsequent_indent=f"{_INDENT}  "))

    def _noting(self, settle: Callable[[Any, Outcome], None]) -> Callable[[Operation, Outcome], None]:
        def note_and_settle(operation: Operation, outcome: Outcome) -> None:
            if (call := self._in_flight.pop(operation, None)) is not None:
                client, seconds = call[0], self._clock() - call[1]
                duration = f" after {seconds:.1f} s" if seconds >= _SLOW_SECONDS else ""
                text = f"{client.name}: {_describe_call(operation)} -> {_describe_outcome(operation, outcome)}"
                self.note(client.tag(outcome, self._clock()), text + duration)
            settle(operation, outcome)

        return note_and_settle

    def _note_log_record(self, record: logging.LogRecord) -> None:
        # The garbage collector causes asyncio's reports of forgotten tasks, at times that the seed does not decide.
        if not (record.name == "asyncio" and any(each in str(record.msg) for each in ("never retrieved", "destroyed"))):
            self.note(WARNING, f"{record.name}: {record.getMessage()}".partition("\n")[0][:200])


class _Client:
    def __init__(self, name: str, machine: ClientMachine) -> None:
        self.name, self._machine = name, machine
        self._degraded_writes, self._degraded_at = 0, -1.0

    def tag(self, outcome: Outcome, now: float) -> str:
        """Return the tag of a call. For a reply that is a plain number, only the client's count shows degradation."""
        if self._machine.degraded_writes != self._degraded_writes:
            self._degraded_writes, self._degraded_at = self._machine.degraded_writes, now
        if isinstance(outcome, ClientError):
            return _CALL if outcome.definite else "UNKNOWN"
        is_degraded = outcome.get("degraded") if isinstance(outcome, Mapping) else getattr(outcome, "degraded", False)
        return "DEGRADED" if is_degraded or self._degraded_at == now else _CALL


def _describe_call(operation: Operation) -> str:
    """Describe a call with the names of the client's methods and arguments."""
    kind, options = operation.kind, cast("dict[str, Any]", dict(operation.params.options))
    values: list[object] = [] if operation.value is None else [operation.value]
    key = options.pop("prefix", b"" if kind == TXN else operation.key)
    if kind == "update":
        field = next(name for name in ("add", "remove", "fields") if name in options)
        kind, values = field, options.pop(field)
        if field == "fields":
            kind = "set_fields"
            values = [dict(cast("Any", values))]
    words = [kind, f"{operation.params.keyspace}:{_describe_key(key)}".removesuffix(":"), _list(map(_short, values))]
    for name, value in options.items():
        if kind == TXN and name in ("expect", "put"):
            pairs = (f"{_describe_key(row[0])}: {_short(row[1] if len(row) == 2 else row[1:])}" for row in value)
            words.append(f"{name}={{{_list(pairs)}}}")
        elif kind == TXN and name in ("delete", "get"):
            words.append(f"{name}=[{_list(map(_describe_key, value))}]")
        elif name != "cursor":
            words.append(f"{_CLIENT_NAMES.get(name, name)}={_short(value)}")
    return " ".join(filter(None, words))


def _describe_key(key: bytes) -> str:
    text = key.decode(errors="backslashreplace")
    return f"{text if text.isprintable() else repr(text):.60}"


def _list(items: Iterable[str]) -> str:
    texts = list(items)
    omitted = len(texts) - _LISTED_ITEMS
    return ", ".join(texts[:_LISTED_ITEMS]) + (f" and {omitted} more" if omitted > 0 else "")


def _describe_outcome(operation: Operation, outcome: Outcome) -> str:
    if isinstance(outcome, ClientError):
        return outcome.code
    revision = "" if (rev := getattr(outcome, "rev", None)) is None else f" rev={rev}"
    if isinstance(outcome, GetReply) and not isinstance(outcome, HoldsCollection):
        return f"{', '.join(map(_short, outcome.values)) or 'absent'}{revision}"
    if operation.kind == "scan":
        return _list(map(_describe_key, cast("Mapping[str, list[bytes]]", outcome)["keys"])) or "no keys"
    if isinstance(outcome, tuple):
        return f"{'replayed' if isinstance(outcome, TxnReply) and outcome.replayed else 'ok'}{revision}"
    return _short(outcome)
